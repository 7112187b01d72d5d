package top

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"time"
)

// The tabs of the live view.
const (
	tabOverview = iota
	tabSpace
	tabWrites
	tabWho
	tabAdvice
	tabCount
)

// view is the state of the live view. It knows no terminal and no server.
type view struct {
	report *Report
	lost   error // why the report is not current
	tab    int
	scroll int     // the first line that a tab shows
	levels []level // the way down through the space; the first is the report's
}

// level is an opened prefix.
type level struct {
	prefix   Name
	space    *Space // nil until it has arrived
	err      error
	selected int
}

func newView(r *Report) *view {
	return &view{report: r, levels: []level{{prefix: r.Prefix, space: &r.Space}}}
}

func (v *view) level() *level { return &v.levels[len(v.levels)-1] }

// update takes a new report, or the reason why there is none.
func (v *view) update(r *Report, err error) {
	if v.lost = err; err == nil {
		v.report = r
		v.levels[0].update(r.Space, nil)
	}
}

// update replaces the rows. The selection stays on its prefix, wherever that has moved.
func (l *level) update(s Space, err error) {
	if l.err = err; err != nil {
		return
	}
	if row := l.row(); row != nil {
		l.selected = max(0, slices.IndexFunc(s.Children, func(c Space) bool { return c.Prefix == row.Prefix && c.IsKey == row.IsKey }))
	}
	l.space = &s
}

// row returns the selected row, or nil.
func (l *level) row() *Space {
	if l.space == nil || l.selected >= len(l.space.Children) {
		return nil
	}
	return &l.space.Children[l.selected]
}

func (v *view) show(tab int) { v.tab, v.scroll = (tab+tabCount)%tabCount, 0 }

// move moves the selection, or scrolls a tab that has none.
func (v *view) move(by int) {
	if l := v.level(); v.tab != tabSpace {
		v.scroll = max(0, v.scroll+by)
	} else if l.space != nil {
		l.selected = max(0, min(l.selected+by, len(l.space.Children)-1))
	}
}

// open goes down into the selected row. From another tab it goes to the space.
func (v *view) open() {
	if row := v.level().row(); v.tab == tabSpace && row != nil && !row.IsKey && row.Prefix != v.level().prefix {
		v.levels = append(v.levels, level{prefix: row.Prefix})
	}
	if v.tab != tabSpace {
		v.show(tabSpace)
	}
}

// back goes up one level, and from the top to the overview.
func (v *view) back() {
	if v.tab == tabSpace && len(v.levels) > 1 {
		v.levels = v.levels[:len(v.levels)-1]
	} else {
		v.show(tabOverview)
	}
}

// overviewLines is the room that findings leave to the overview's tables.
const overviewLines = 12

// lines returns at most size.Height lines. The terminal cuts off what exceeds its width.
func (v *view) lines(size Window) []line {
	l, r, height := layout{width: size.Width}, v.report, size.Height-1
	var top, body []line
	if v.lost != nil {
		top = l.wrap(fmt.Sprintf("! No response since %s, trying again: %s", r.Time.Local().Format(time.TimeOnly), errorText(v.lost)), roleProblem)
		top = top[:min(len(top), 2)]
	}
	tables := func(ts ...table) {
		for _, t := range ts {
			body = slices.Concat(body, l.table(t, math.MaxInt), []line{{}})
		}
	}
	switch body = l.head(r); v.tab {
	case tabOverview:
		body = append(body, l.advice(r, height-len(top)-len(body)-overviewLines)...)
		body = append(body, l.overview(r, height-len(top)-len(body))...)
	case tabAdvice:
		if body = slices.Concat(body, []line{{}}, l.advice(r, math.MaxInt)); len(r.Findings) == 0 {
			body = append(body, line{text: "Nothing was found to be wrong."})
		}
	default:
		if height >= 12 {
			top = append(top, body...)
		}
		body = nil
	}
	switch v.tab {
	case tabSpace:
		body = v.spaceLines(l, height-len(top)-1)
		top, body = append(top, body[0]), body[1:]
	case tabWrites:
		// Each table gets half of the first screen. The other prefixes follow the hot keys.
		writes, more := writesTable(r), writesTable(r)
		half := min(len(writes.rows), max(1, (height-len(top))/2-2))
		writes.rows, more.rows, more.heading.name = writes.rows[:half], more.rows[half:], "MORE WRITES"
		if tables(writes, hotTable(r)); len(more.rows) > 0 {
			tables(more)
		}
	case tabWho:
		for _, note := range r.Notes {
			body = append(body, l.wrap("* "+note, roleNote)...)
		}
		tables(clientsTable(r), managersTable(r))
	}
	v.scroll = max(0, min(v.scroll, len(body)-max(1, height-len(top))))
	lines := slices.Concat(top, body[v.scroll:], make([]line, max(0, height)))
	if height < 1 {
		return lines[:min(len(lines), max(0, size.Height))]
	}
	return append(lines[:height], v.footer(size.Width))
}

// spaceLines returns the heading and the rows of the open level. It scrolls the selection into the first height rows.
func (v *view) spaceLines(l layout, height int) []line {
	at := v.level()
	t := spaceTable(Space{Prefix: at.prefix})
	switch {
	case at.err != nil:
		t.heading.tail, t.empty = "", errorText(at.err).String()
	case at.space == nil:
		t.heading.tail, t.empty = "", "adding up"
	default:
		t = spaceTable(*at.space)
	}
	lines := l.table(t, math.MaxInt)
	if at.err == nil && at.row() != nil {
		selected := &lines[1+at.selected]
		selected.text, selected.role = ">"+strings.TrimPrefix(selected.text, " "), roleSelected
	}
	v.scroll = min(at.selected, max(v.scroll, at.selected+2-height)) // one more row may be the sum of the rest
	return lines
}

func (v *view) footer(width int) line {
	var text string
	for tab, name := range []string{"Overview", "Space", "Writes", "Who", "Advice"} {
		format := " %d %s "
		if tab == v.tab {
			format = "[%d %s]"
		}
		text += fmt.Sprintf(format, tab+1, name)
	}
	keys := "  Enter open  ← back  q quit"
	if len(text+keys)-2 > width {
		return line{"q quit " + text, roleHeading}
	}
	return line{text + keys, roleHeading}
}

package top

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode/utf8"

	"github.com/gdamore/tcell/v3"
	"github.com/gdamore/tcell/v3/color"
	"golang.org/x/text/encoding/unicode"
)

// ErrNoTerminal means that the live view cannot use the terminal. Nothing has been drawn then.
var ErrNoTerminal = errors.New("the terminal cannot show the live view")

// Live is the live view.
type Live struct {
	Collector *Collector
	Query     Query
	Interval  time.Duration // the pause between two reports
	NoColor   bool
}

// Run shows the first report and then new ones, until the user quits or ctx ends. It leaves the terminal as it has found it.
func (l Live) Run(ctx context.Context, first *Report) error {
	screen, err := openScreen()
	if err != nil {
		return err
	}
	for i, r := range []rune(barRunes + "…←") {
		screen.RegisterRuneFallback(r, string("_.-:=+*#~<"[i]))
	}
	v, opened := newView(first), make(chan Name, 1)
	return screenLoop{
		screen: screen, noColor: l.NoColor, lines: v.lines,
		fetch: func(ctx context.Context, send func(func())) { l.fetch(ctx, v, opened, send) },
		press: func(key tcell.Key, r rune) {
			before := v.level().prefix
			press(screen, v, key, r)
			if v.level().prefix != before {
				select {
				case <-opened: // only the latest counts
				default:
				}
				opened <- v.level().prefix
			}
		},
	}.run(ctx)
}

// screenLoop shows the live view of a store, or that of a host.
type screenLoop struct {
	screen  tcell.Screen
	noColor bool
	lines   func(Window) []line
	// press gets the keys that neither quit nor redraw. r is 0 unless the key is a character.
	press func(key tcell.Key, r rune)
	// fetch runs in another goroutine until ctx ends. It may touch the view only in the updates that it sends.
	fetch func(ctx context.Context, send func(update func()))
}

// run draws the view after each event, until the user quits or ctx ends. It then closes the screen.
func (l screenLoop) run(ctx context.Context) error {
	var wg sync.WaitGroup
	defer wg.Wait()
	defer l.screen.Fini()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	updates := make(chan func())
	send := func(update func()) {
		select {
		case updates <- update:
		case <-ctx.Done():
		}
	}
	wg.Go(func() { l.fetch(ctx, send) })
	for {
		l.draw()
		select {
		case <-ctx.Done():
			return nil
		case update := <-updates:
			update()
		case event := <-l.screen.EventQ():
			switch event := event.(type) {
			case *tcell.EventError:
				return fmt.Errorf("read the terminal: %w", event)
			case *tcell.EventResize:
				l.screen.Sync()
			case *tcell.EventKey:
				var r rune
				key := event.Key()
				if key == tcell.KeyRune {
					r, _ = utf8.DecodeRuneInString(event.Str())
				}
				switch {
				case r == 'q', r == 'Q', key == tcell.KeyCtrlC:
					return nil
				case key == tcell.KeyCtrlL:
					l.screen.Sync()
				default:
					l.press(key, r)
				}
			}
		}
	}
}

func openScreen() (tcell.Screen, error) {
	// tcell's own decoder of UTF-8 never gets past an invalid byte, and nothing could then end the view. This one replaces the byte.
	tcell.RegisterEncoding("UTF-8", unicode.UTF8)
	tcell.RegisterEncoding("UTF8", unicode.UTF8)
	tcell.SetEncodingFallback(tcell.EncodingFallbackASCII)
	screen, err := tcell.NewScreen()
	if err == nil {
		err = screen.Init()
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrNoTerminal, err)
	}
	return screen, nil
}

// fetch sends a new report after each interval, and the space of the prefix that was opened last. It alone uses the collector.
func (l Live) fetch(ctx context.Context, v *view, opened <-chan Name, send func(update func())) {
	for open, next := l.Query.Prefix, time.After(l.Interval); ; {
		select {
		case <-ctx.Done():
			return
		case open = <-opened:
		case <-next:
			r, err := l.Collector.Collect(ctx, l.Query)
			send(func() { v.update(r, err) })
			if next = time.After(l.Interval); err != nil {
				continue
			}
		}
		if prefix := open; prefix != l.Query.Prefix {
			s, err := l.Collector.space(ctx, Query{Prefix: prefix, Limit: l.Query.Limit})
			send(func() {
				if v.level().prefix == prefix {
					v.level().update(s, err)
				}
			})
		}
	}
}

func press(screen tcell.Screen, v *view, key tcell.Key, r rune) {
	_, height := screen.Size()
	page := max(1, height-5)
	switch {
	case r >= '1' && r < '1'+tabCount:
		v.show(int(r - '1'))
	case key == tcell.KeyTab:
		v.show(v.tab + 1)
	case key == tcell.KeyBacktab:
		v.show(v.tab - 1)
	case r == ' ', r == 'l', key == tcell.KeyEnter, key == tcell.KeyRight:
		v.open()
	case r == 'h', key == tcell.KeyLeft, key == tcell.KeyEscape, key == tcell.KeyBackspace:
		v.back()
	case r == 'k', key == tcell.KeyUp:
		v.move(-1)
	case r == 'j', key == tcell.KeyDown:
		v.move(1)
	case key == tcell.KeyPgUp:
		v.move(-page)
	case key == tcell.KeyPgDn:
		v.move(page)
	}
}

func (l screenLoop) draw() {
	width, height := l.screen.Size()
	l.screen.Clear()
	for y, line := range l.lines(Window{width, height}) {
		style, ink := tcell.StyleDefault, color.Default
		switch line.role {
		case roleHeading:
			style, line.text = style.Reverse(true), line.text+strings.Repeat(" ", width)
		case roleProblem:
			style, ink = style.Bold(true), color.Maroon
		case roleNote:
			ink = color.Olive
		case roleCommand:
			style = style.Bold(true)
		case roleSelected:
			style, ink = style.Bold(true), color.Teal
		}
		if !l.noColor {
			style = style.Foreground(ink)
		}
		l.screen.PutStrStyled(0, y, line.text, style)
	}
	l.screen.Show()
}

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

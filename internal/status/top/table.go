package top

import (
	"cmp"
	"fmt"
	"io"
	"math"
	"regexp"
	"slices"
	"strings"

	"github.com/clipperhouse/displaywidth"

	"github.com/keelson-io/keelson/internal/base/human"
)

// Window is the size of a terminal, in cells. 0 means no limit.
type Window struct{ Width, Height int }

// WriteTable prints a report as text. It leaves out rows to fit the window, but no finding, and shortens no name.
func WriteTable(w io.Writer, r *Report, size Window) error {
	l := layout{width: size.Width, whole: true}
	if l.width <= 0 {
		l.width = math.MaxInt32
	}
	if size.Height <= 0 {
		size.Height = math.MaxInt32
	}
	lines := slices.Concat(l.head(r), l.advice(r, math.MaxInt32))
	var text strings.Builder
	for _, line := range append(lines, l.overview(r, size.Height-1-len(lines))...) { // the prompt takes a line
		text.WriteString(strings.TrimRight(line.text, " ") + "\n")
	}
	_, err := io.WriteString(w, text.String())
	return err
}

// line is a line of the screen. Its text is safe to print.
type line struct {
	text string
	role role
}

type role int

const (
	rolePlain role = iota
	roleHeading
	roleProblem
	roleNote
	roleCommand
	roleSelected
)

// layout turns the parts of a report into lines.
type layout struct {
	width int
	whole bool // let rows and commands exceed the width
}

func (l layout) head(r *Report) (lines []line) {
	for i, f := range head(r) {
		text := f.Label + ": " + f.Value
		if n := len(lines) - 1; n >= 0 && i != 3 && len(lines[n].text)+3+len(text) <= l.width {
			lines[n].text += "   " + text
		} else {
			lines = append(lines, line{text: text})
		}
	}
	return lines
}

// advice returns the notes and the findings. If they exceed the height, the later findings lose their commands, and then are
// only counted. The notes and the first finding always stay.
func (l layout) advice(r *Report, height int) (lines []line) {
	for shown, commands := len(r.Findings), len(r.Findings); ; {
		lines = nil
		for i, f := range r.Findings[:shown] {
			if i < commands {
				lines = append(lines, l.finding(f)...)
			} else {
				lines = append(lines, l.wrap("! "+f.Text, roleProblem)...)
			}
		}
		if shown < len(r.Findings) {
			lines = append(lines, line{fmt.Sprintf("! and %d more: press 5", len(r.Findings)-shown), roleProblem})
		}
		for _, note := range r.Notes {
			lines = append(lines, l.wrap("* "+note, roleNote)...)
		}
		switch {
		case len(lines) <= height || shown <= 1 && commands <= 1:
			return lines
		case commands > 1:
			commands--
		default:
			shown--
		}
	}
}

// finding returns a finding with its command on a line of its own.
func (l layout) finding(f Finding) []line {
	lines := l.wrap("! "+f.Text, roleProblem)
	if f.Command != "" {
		lines = append(lines, l.command(f.Command)...)
	}
	return lines
}

// wrap breaks a text at spaces, and inside of words that are wider than a line.
func (l layout) wrap(text string, role role) (lines []line) {
	for indent := ""; text != ""; indent = "  " {
		part := beginning(text, max(2, l.width-len(indent)))
		if i := strings.LastIndexByte(part, ' '); len(part) < len(text) && text[len(part)] != ' ' && i > 1 {
			part = part[:i]
		}
		if part == "" { // a character is wider than the line
			part = text
		}
		lines, text = append(lines, line{indent + part, role}), strings.TrimPrefix(text[len(part):], " ")
	}
	return lines
}

// command breaks a command into lines that can be pasted together. It never shortens one, because that could change its meaning.
func (l layout) command(text string) []line {
	lines := []line{{" ", roleCommand}}
	words := shellWord.FindAllString(text, -1)
	for i, word := range words {
		last, room := &lines[len(lines)-1], l.width
		if i < len(words)-1 {
			room -= len(` \`)
		}
		switch {
		case l.whole || displaywidth.String(last.text+" "+word) <= room:
			last.text += " " + word
		case displaywidth.String(word)+4 <= room:
			last.text += ` \`
			lines = append(lines, line{"    " + word, roleCommand})
		default:
			return l.wrap("  The command is too wide: keelson top --once prints it.", roleNote)
		}
	}
	return lines
}

// overview returns the first rows of the main tables. It exceeds the height only to give each table one row.
func (l layout) overview(r *Report, height int) []line {
	tables := []table{spaceTable(r.Space), writesTable(r), hotTable(r), clientsTable(r)}
	shown, used := make([]int, len(tables)), 0
	for i, t := range tables {
		shown[i] = 1
		used += len(l.table(t, 1))
	}
	// Space and Writes come first, and get two rows for each row of the others.
	for grown := true; grown; {
		grown = false
		for _, i := range []int{1, 0, 1, 0, 2, 3} {
			if t := tables[i]; shown[i] < len(t.rows) && used+len(l.row(t.rows[shown[i]])) <= height {
				used += len(l.row(t.rows[shown[i]]))
				shown[i]++
				grown = true
			}
		}
	}
	var lines []line
	for i, t := range tables {
		if used+len(tables) <= height {
			lines = append(lines, line{})
		}
		lines = append(lines, l.table(t, shown[i])...)
	}
	return lines
}

func (l layout) table(t table, rows int) []line {
	if h := t.heading; !l.whole && displaywidth.String(h.figures+h.name+"  "+h.tail) > l.width {
		t.heading.tail = "" // figures without their middle would mislead
	}
	lines := l.row(t.heading)
	lines[0].role = roleHeading
	if len(t.rows) == 0 {
		return append(lines, line{text: strings.Repeat(" ", len(t.heading.figures)) + "(" + t.empty + ")"})
	}
	for _, r := range t.rows[:min(rows, len(t.rows))] {
		lines = append(lines, l.row(r)...)
	}
	return lines
}

func (l layout) row(r row) []line {
	indent := displaywidth.String(r.figures)
	if room := l.width - indent; !l.whole {
		if r.tail != "" {
			r.tail = shorten(r.tail, max(room*2/5, room-2-displaywidth.String(r.name)))
			r.name = shorten(r.name, room-2-displaywidth.String(r.tail))
		}
		r.name = shorten(r.name, room)
		if displaywidth.String(r.below) > room-2 && room > 3 {
			r.below = beginning(r.below, room-3) + "…"
		}
	}
	lines := []line{{text: strings.TrimRight(r.figures+r.name+"  "+r.tail, " ")}}
	if r.below != "" {
		lines = append(lines, line{text: strings.Repeat(" ", indent+2) + r.below})
	}
	return lines
}

// beginning returns as much of text as fits into width cells.
func beginning(text string, width int) string { return displaywidth.TruncateString(text, width, "") }

// shorten fits text into width cells. It cuts out the middle, because the end of a key says most.
func shorten(text string, width int) string {
	rest := displaywidth.String(text)
	if width = max(width, 1); rest <= width {
		return text
	}
	first := beginning(text, width/3) + "…"
	for g := displaywidth.StringGraphemes(text); g.Next(); {
		text, rest = text[len(g.Value()):], rest-g.Width()
		if rest <= width-displaywidth.String(first) {
			return first + text
		}
	}
	return first
}

// shellWord matches a word of remedy.Words.String. A line must not be broken inside its quotes.
var shellWord = regexp.MustCompile(`(?:\\'|'[^']*'|[^ ])+`)

// fact is one figure of the head. Its texts are safe to print.
type fact struct{ Label, Value string }

// head returns the figures about the whole store.
func head(r *Report) (facts []fact) {
	s := r.Store
	if !r.Restricted {
		size, growth, full := formatBytes(s.Bytes)+", no quota", "not measured yet", "-"
		if s.QuotaBytes > 0 {
			size = fmt.Sprintf("%s of %s (%d%%)", formatBytes(s.Bytes), formatBytes(s.QuotaBytes), s.Bytes*100/s.QuotaBytes)
		}
		if s.GrowthSeconds > 0 {
			growth = formatBytes(s.Growth) + "/s"
		}
		if slices.Contains(s.Alarms, "NOSPACE") {
			full = "now"
		} else if s.FullInSeconds != nil && *s.FullInSeconds > 365*86400 {
			full = "over a year"
		} else if s.FullInSeconds != nil {
			full = formatSeconds(*s.FullInSeconds)
		}
		sync, compacted, backup := "idle", "never", "none"
		if s.SyncSeconds != nil {
			sync = formatSeconds(*s.SyncSeconds)
		}
		if s.CompactionAgeSeconds != nil {
			compacted = ago(*s.CompactionAgeSeconds)
		} else if s.CompactRevision > 0 {
			compacted = "before the start"
		}
		if s.BackupAgeSeconds != nil {
			backup = ago(*s.BackupAgeSeconds)
		} else if s.BackupConfigured {
			backup = "none yet"
		}
		facts = []fact{{"Size", size}, {"Growth", growth}, {"Full in", full}, {"Sync p99", sync}, {"Compacted", compacted}, {"Backup", backup}}
	}
	if len(r.Servers) > 1 {
		answered := slices.DeleteFunc(slices.Clone(r.Servers), func(s Server) bool { return s.Error != "" })
		facts = append(facts, fact{"Servers", fmt.Sprintf("%d of %d", len(answered), len(r.Servers))})
	}
	return facts
}

func ago(seconds float64) string { return formatSeconds(max(1, seconds)) + " ago" }

// table is a list of rows below a heading. All its texts are safe to print.
type table struct {
	heading row
	rows    []row
	empty   string // shown instead of no rows
}

// row is a line of a table. A narrow terminal shortens its name and its tail.
type row struct {
	figures, name, tail string
	below               string // an optional second line
}

func spaceTable(s Space) table {
	const format = "%9v %8v %8v  "
	t := table{heading: row{figures: fmt.Sprintf(format, "KEYS", "LIVE", "OLD"), name: "SPACE"}, empty: "no keys"}
	if s.Prefix != "" {
		t.heading.name += " in " + s.Prefix.String()
	}
	t.heading.tail = fmt.Sprintf("(all: %s, %s, %s old)", human.Count(s.Keys, "key"), formatBytes(s.Bytes), formatBytes(s.OldBytes))
	rest := s
	for _, c := range s.Children {
		t.rows = append(t.rows, row{figures: fmt.Sprintf(format, c.Keys, formatBytes(c.Bytes), formatBytes(c.OldBytes)), name: prefixText(c.Prefix)})
		rest.Keys, rest.Bytes, rest.OldBytes = rest.Keys-c.Keys, rest.Bytes-c.Bytes, rest.OldBytes-c.OldBytes
	}
	if s.More > 0 {
		t.rows = append(t.rows, row{figures: fmt.Sprintf(format, rest.Keys, formatBytes(rest.Bytes), formatBytes(rest.OldBytes)), name: "(" + human.Count(s.More, "smaller one") + ")"})
	}
	return t
}

func prefixText(prefix Name) string { return cmp.Or(prefix.String(), "(keys without a /)") }

const rateFormat = "%9s %8s  "

func (r Rate) figures() string {
	return fmt.Sprintf(rateFormat, formatRate(r.Writes), formatBytes(r.Bytes))
}

var rateHeading = fmt.Sprintf(rateFormat, "WRITES/S", "BYTES/S")

func writesTable(r *Report) table {
	span := strings.ToUpper(formatSeconds(max(1, float64(len(r.Total.Series))*r.StepSeconds)))
	t := table{heading: row{figures: rateHeading + fmt.Sprintf("%-*s  ", graphWidth, "LAST "+span), name: "WRITES"}, empty: "no writes"}
	t.heading.tail = fmt.Sprintf("(all: %s/s, %s/s, over %s)", formatRate(r.Total.Writes), formatBytes(r.Total.Bytes), formatSeconds(r.WindowSeconds))
	for _, w := range r.Writes {
		t.rows = append(t.rows, row{figures: w.figures() + graph(w.Series) + "  ", name: prefixText(w.Prefix), tail: by(w.Managers, w.ManagersNote)})
	}
	return t
}

const graphWidth = 10

// graph draws the writes of a series, each bar relative to the highest. A time without writes is blank.
func graph(series []Rate) string {
	bars := make([]float64, min(graphWidth, len(series)))
	peak := 0.0
	for i := range bars {
		part := series[i*len(series)/len(bars) : (i+1)*len(series)/len(bars)]
		for _, r := range part {
			bars[i] += r.Writes / float64(len(part))
		}
		peak = max(peak, bars[i])
	}
	text := strings.Repeat(" ", graphWidth-len(bars))
	for _, bar := range bars {
		if bar > 0 {
			text += string([]rune(barRunes)[int(bar/peak*7+0.5)])
		} else {
			text += " "
		}
	}
	return text
}

const barRunes = "▁▂▃▄▅▆▇█"

func by(managers []Name, note string) string {
	switch {
	case len(managers) == 0 && note != "":
		return "(" + note + ")"
	case len(managers) == 0:
		return ""
	case note == managersUncertain:
		return "probably by " + joinNames(managers)
	}
	return "by " + joinNames(managers)
}

func joinNames(names []Name) string {
	texts := make([]string, len(names))
	for i, n := range names {
		texts[i] = n.String()
	}
	return strings.Join(texts, ", ")
}

func hotTable(r *Report) table {
	t := table{heading: row{figures: rateHeading, name: "HOT KEYS"}, empty: "no key was overwritten"}
	for _, k := range r.HotKeys {
		below := k.FieldsNote
		if len(k.Fields) > 0 {
			below = "changes " + joinNames(k.Fields)
		}
		t.rows = append(t.rows, row{figures: k.figures(), name: k.Key.String(), tail: by(k.Managers, k.ManagersNote), below: below})
	}
	return t
}

func clientsTable(r *Report) table {
	const format = "%9v %8v %8v  "
	t := table{heading: row{figures: fmt.Sprintf(format, "REQ/S", "READ/S", "WATCHES"), name: "WHO"}, empty: "no clients"}
	for _, c := range r.Clients {
		var who []string
		if c.User != "" {
			who = append(who, "user "+c.User.String())
		}
		if c.Certificate != "" {
			who = append(who, "cert "+c.Certificate.String())
		}
		line := row{figures: fmt.Sprintf(format, formatRate(c.Requests), formatBytes(c.ReadBytes), c.Watches), name: c.Address.String()}
		if len(who) > 0 {
			line.name, line.tail = strings.Join(who, ", "), "at "+line.name
		}
		t.rows = append(t.rows, line)
	}
	return t
}

func managersTable(r *Report) table {
	t := table{heading: row{figures: rateHeading, name: "FIELD MANAGERS", tail: "(from a sample)"}, empty: "none: the values are encrypted, or have no managedFields"}
	if len(r.Writes) == 0 {
		t.empty = "no writes"
	}
	for _, m := range r.Managers {
		t.rows = append(t.rows, row{figures: m.figures(), name: m.Name.String(), tail: "in " + prefixText(m.Prefix)})
	}
	return t
}

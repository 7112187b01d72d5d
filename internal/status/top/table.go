package top

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/internal/base/units"
)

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
	t.heading.tail = fmt.Sprintf("(all: %s, %s, %s old)", units.Count(s.Keys, "key"), formatBytes(s.Bytes), formatBytes(s.OldBytes))
	rest := s
	for _, c := range s.Children {
		t.rows = append(t.rows, row{figures: fmt.Sprintf(format, c.Keys, formatBytes(c.Bytes), formatBytes(c.OldBytes)), name: prefixText(c.Prefix)})
		rest.Keys, rest.Bytes, rest.OldBytes = rest.Keys-c.Keys, rest.Bytes-c.Bytes, rest.OldBytes-c.OldBytes
	}
	if s.More > 0 {
		t.rows = append(t.rows, row{figures: fmt.Sprintf(format, rest.Keys, formatBytes(rest.Bytes), formatBytes(rest.OldBytes)), name: "(" + units.Count(s.More, "smaller one") + ")"})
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

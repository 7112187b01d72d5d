package report

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/keelson-io/keelson/test/bench/load"
	"github.com/keelson-io/keelson/test/bench/server"
	"github.com/keelson-io/keelson/test/bench/stats"
)

const (
	none   = "—"
	failed = "failed"
)

// Markdown returns the text for the terminal: the machine's description, the whole table with its floors, and the list of missed floors
// and failed runs.
func (r *Results) Markdown() string {
	var b strings.Builder
	fmt.Fprintf(&b, "%s\n\n", r.Machine.sentence(r.Date))
	if r.Software != "" {
		fmt.Fprintf(&b, "%s\n\n", r.Software)
	}
	if r.Scale != 1 {
		fmt.Fprintf(&b, "Durations and numbers of keys were multiplied by %g: these figures are for a quick look alone.\n\n", r.Scale)
	}
	titles, rule := r.head(r.Table.Servers)
	fmt.Fprintf(&b, "%s floor |\n%s---|\n", titles, rule)
	for _, row := range r.Rows {
		if row.Title != "" {
			fmt.Fprintf(&b, "%s %s |\n", r.line(row, r.Table.Servers), r.floors(row))
		}
	}
	fmt.Fprintf(&b, "\nValues of 1 KiB where nothing else is said. Medians; rounds: %d. A ratio is the median of the rounds' ratios, with the smallest and the largest.%s\n", r.Rounds, r.Table.Note)
	r.shortfalls(&b)
	return b.String()
}

// Excerpt returns the text for a page: that page's rows of the excerpt without floors, and the machine's description.
func (r *Results) Excerpt(page Page) string {
	shown := r.Table.Excerpt
	measures := shown.measuresOn(page)
	servers := slices.DeleteFunc(slices.Clone(r.Table.Servers), func(s server.Spec) bool { return !slices.Contains(shown.Servers, s.Name) })
	var b strings.Builder
	titles, rule := r.head(servers)
	fmt.Fprintf(&b, "%s\n%s\n", titles, rule)
	for _, row := range r.Rows {
		if slices.Contains(measures, row.ID) {
			fmt.Fprintln(&b, r.line(row, servers))
		}
	}
	method := fmt.Sprintf("%s Rounds: %d. %s", r.Machine.sentence(r.Date), r.Rounds, r.Software)
	fmt.Fprintf(&b, "\n%s\n", strings.TrimSpace(method))
	return b.String()
}

// head returns the first two lines of a table with a column for each server, and one for each ratio.
func (r *Results) head(servers []server.Spec) (titles, rule string) {
	titles = "| |"
	for _, s := range servers {
		titles += " " + s.Title + " |"
	}
	divisors := r.divisors()
	for _, name := range divisors {
		titles += fmt.Sprintf(" %s ÷ %s |", r.title(r.Table.Ours), r.title(name))
	}
	return titles, "|---|" + strings.Repeat("---:|", len(servers)+len(divisors))
}

// divisors returns the servers that have a ratio column: the reference, and a second build of Keelson if there is one.
func (r *Results) divisors() []string {
	var names []string
	if r.Table.Reference != "" {
		names = append(names, r.Table.Reference)
	}
	if r.Table.Reference != server.Other && slices.ContainsFunc(r.Table.Servers, func(s server.Spec) bool { return s.Name == server.Other }) {
		names = append(names, server.Other)
	}
	return names
}

// line returns a row with the columns of head.
func (r *Results) line(row Row, servers []server.Spec) string {
	line := "| " + row.Title + " |"
	for _, s := range servers {
		line += " " + cell(row, s.Name) + " |"
	}
	for _, name := range r.divisors() {
		ratio := none
		ours, theirs := row.Values[r.Table.Ours], row.Values[name]
		if row.Unit != load.Running && ours.complete() && theirs.complete() {
			ratio = spread(stats.Ratio(ours, theirs))
		}
		line += " " + ratio + " |"
	}
	return line
}

func cell(row Row, name string) string {
	values := row.Values[name]
	switch {
	case len(values) == 0:
		return none
	case !values.complete():
		return failed
	}
	return amount(stats.Of(values).Median, row.Unit)
}

// floors formats the row's performance targets, and marks each as met, missed or unknown. A relative target is followed by the measured
// ratio, unless the table's ratio column already shows that ratio.
func (r *Results) floors(row Row) string {
	var parts []string
	for _, v := range r.verdicts(row) {
		text := v.Floor.format(row.Unit, r.title(v.Floor.Against))
		switch {
		case !v.Known:
			text = "? " + text
		case v.Met:
			text = "✓ " + text
		default:
			text = "✗ " + text
		}
		if v.Floor.Of != r.Table.Ours {
			text += " (" + r.title(v.Floor.Of) + ")"
		}
		if v.Known && v.Floor.Against != "" && (v.Floor.Against != r.Table.Reference || v.Floor.Of != r.Table.Ours) {
			text += ": " + spread(v.Ratio)
		}
		parts = append(parts, text)
	}
	return strings.Join(parts, ", ")
}

// title returns a server's title. For the reference server it returns the short form: see Table.ReferenceTitle.
func (r *Results) title(name string) string {
	i := slices.IndexFunc(r.Table.Servers, func(s server.Spec) bool { return s.Name == name })
	if i < 0 {
		return name
	}
	title := r.Table.Servers[i].Title
	if name == r.Table.Reference {
		first, _, _ := strings.Cut(title, " ")
		return cmp.Or(r.Table.ReferenceTitle, first)
	}
	return title
}

func (r *Results) shortfalls(b *strings.Builder) {
	met, unmet, unknown := 0, []string(nil), []string(nil)
	for _, v := range r.Verdicts() {
		switch name := r.name(v.Floor); {
		case !v.Known:
			unknown = append(unknown, name)
		case v.Met:
			met++
		default:
			unmet = append(unmet, name)
		}
	}
	fmt.Fprintf(b, "Floors met: %d.", met)
	if len(unmet) > 0 {
		fmt.Fprintf(b, " Not met: %s.", strings.Join(unmet, ", "))
	}
	if len(unknown) > 0 {
		fmt.Fprintf(b, " Not measured in this run: %s.", strings.Join(unknown, ", "))
	}
	b.WriteString("\n")
	for _, f := range r.Failures {
		text := strings.ReplaceAll(f.Error, "\n", " ")
		fmt.Fprintf(b, "\nFailed in round %d: %s on %s: %s\n", f.Round, f.Load, f.Server, text)
	}
}

// name returns a name for the floor that is unique within the table.
func (r *Results) name(f Floor) string {
	name := f.Measure
	if f.Of != r.Table.Ours {
		name += " of " + f.Of
	}
	if f.Against != "" {
		name += " against " + f.Against
	}
	return name
}

func spread(s stats.Spread) string {
	if s.N == 0 {
		return none
	}
	if s.N == 1 {
		return ratioText(s.Median)
	}
	return fmt.Sprintf("%s (%s–%s)", ratioText(s.Median), ratioText(s.Min), ratioText(s.Max))
}

// ratioText formats a ratio with two decimals, unless that would show it as zero.
func ratioText(v float64) string {
	if v > 0 && v < 0.005 {
		return "< 0.01"
	}
	return fmt.Sprintf("%.2f", v)
}

// amount formats a figure with its unit and about three significant digits.
func amount(v float64, unit load.Unit) string {
	switch unit {
	case load.Seconds:
		if v < 1 {
			return digits(v*1e3) + " ms"
		}
		return digits(v) + " s"
	case load.Bytes:
		if v < 1e6 {
			return digits(v/1e3) + " kB"
		}
		return digits(v/1e6) + " MB"
	case load.Running:
		if v < 1 {
			return "exited"
		}
		return "runs"
	case load.Number:
		if v >= 1000 {
			return digits(v)
		}
		return strconv.FormatFloat(v, 'f', -1, 64)
	case load.Times:
		return digits(v) + " ×"
	case load.Share:
		return digits(v*100) + " %"
	default:
		return digits(v) + "/s"
	}
}

// digits formats v with two decimal places if v < 10, with one if v < 100, and otherwise as an integer with thousands separators.
func digits(v float64) string {
	switch {
	case v < 9.995:
		return strconv.FormatFloat(v, 'f', 2, 64)
	case v < 99.95:
		return strconv.FormatFloat(v, 'f', 1, 64)
	}
	s := strconv.FormatFloat(v, 'f', 0, 64)
	for i := len(s) - 3; i > 0; i -= 3 {
		s = s[:i] + "," + s[i:]
	}
	return s
}

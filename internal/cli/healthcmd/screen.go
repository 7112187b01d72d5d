package healthcmd

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/picture"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// textWidth is the most columns of a sentence. A command stays on one line, so that it can be pasted.
const textWidth = 96

// screen says how a status is shown. The zero value has no colours, and names every machine.
type screen struct {
	colours bool
	// here is the name of the only machine, or "".
	here string
	// now is zero for the real time.
	now time.Time
}

// showsColours reports whether the output is a terminal whose user wants colours.
func showsColours(p *command.Program) bool {
	return command.IsTerminal(p.Stdout) && p.Getenv("NO_COLOR") == "" && p.Getenv("TERM") != "dumb"
}

// colour is a parameter of the terminal's sequence for graphics.
type colour string

const red, green, yellow, plain colour = "1;31", "32", "33", ""

var (
	severityColours = map[condition.Severity]colour{condition.Critical: red, condition.Warning: yellow}
	stateColours    = map[condition.State]colour{condition.Kept: green, condition.Broken: red, condition.NotKnown: yellow}
)

// paint escapes a text, and gives it a colour.
func (s screen) paint(c colour, text string) string {
	if text = printable.Escape(text); !s.colours || c == plain {
		return text
	}
	return "\x1b[" + string(c) + "m" + text + "\x1b[0m"
}

func (s screen) time() time.Time { return cmp.Or(s.now, time.Now()) }

func wrap(text string) []string { return display.Wrap(text, textWidth) }

// String returns the screen. The verdict comes last, where the eye is.
func (s *storeStatus) String() string {
	var head strings.Builder
	if len(s.Members) > 0 {
		s.writeMembers(&head)
	}
	if s.Error != "" {
		fmt.Fprintf(&head, "No server has answered this command:\n%s\n", s.Error)
	}
	if s.Keys != nil {
		fmt.Fprintf(&head, "\nThe store has %s.%s\n", units.Count(*s.Keys, "key"), s.scheduledBackup())
	}
	var b strings.Builder
	b.WriteString(printable.Escape(head.String()) + "\n")
	for _, p := range s.Promises {
		state, detail := p.finding(s.screen.time())
		b.WriteString(row(p.Name, s.screen.paint(stateColours[p.State], state)+printable.Escape(detail)))
	}
	for _, c := range s.Conditions {
		b.WriteString("\n" + s.screen.condition(c, s.reporters(c)))
	}
	b.WriteString("\n")
	for _, note := range s.Notes {
		b.WriteString(printable.Escape(note) + "\n")
	}
	return b.String() + s.verdict()
}

func (s *storeStatus) writeMembers(w io.Writer) {
	table := display.NewTable(w, "MEMBER", "ROLE", "REVISION", "SIZE", "FREE DISK", "ENDPOINT")
	for _, m := range s.Members {
		revision, size, free := "-", "-", "-"
		if m.Revision > 0 {
			revision = fmt.Sprint(m.Revision)
		}
		if m.Bytes != nil {
			size = display.Bytes(*m.Bytes)
		}
		if m.Bytes != nil && m.QuotaBytes > 0 {
			size += fmt.Sprintf(" of %s (%d%%)", display.Bytes(m.QuotaBytes), *m.Bytes*100/m.QuotaBytes)
		}
		if m.FreeDiskBytes != nil {
			free = display.Bytes(*m.FreeDiskBytes)
		}
		fmt.Fprintln(table, printable.List([]string{m.Name, m.shown, revision, size, free, cmp.Or(m.Endpoint, "-")}, "\t"))
	}
	_ = table.Flush() // it writes to memory
}

// scheduledBackup returns a space and a sentence, or "". The promise has the figure of the only backup, or of the continuous one.
func (s *storeStatus) scheduledBackup() string {
	i := slices.IndexFunc(s.Backups, func(b backupStatus) bool { return b.Kind == "scheduled" })
	if i < 0 || len(s.Backups) == 1 || s.Backups[i].AgeSeconds == nil {
		return ""
	}
	return fmt.Sprintf(" The newest scheduled snapshot is %s old.", units.Roughly(time.Duration(*s.Backups[i].AgeSeconds)*time.Second))
}

// reporters returns the words that say where a condition holds, or "" if that is clear.
func (s *storeStatus) reporters(c conditionLine) string {
	everywhere := c.Name.Kind().OfStore && !slices.ContainsFunc(s.Members, func(m memberStatus) bool { return m.Revision > 0 && !slices.Contains(c.Servers, m.Name) })
	if len(s.Members) < 2 || c.Whole || everywhere || len(c.Servers) == 0 {
		return ""
	}
	return " on " + remedy.List(c.Servers)
}

// condition returns the paragraph of a condition. where follows its severity.
func (s screen) condition(c conditionLine, where string) string {
	label, detail := remedy.Capital(string(c.Severity)), string(c.Name)
	if !c.Since.IsZero() && c.Severity != condition.Advice && !c.Whole {
		detail += ", since " + picture.Moment(c.Since, s.time())
	}
	lines := display.Wrap(where+": "+c.Text+" ("+detail+")", textWidth-len(label)-len(" "))
	if where != "" {
		lines[0] = " " + lines[0]
	}
	lines = append(lines, c.Plan.Screen(s.here, wrap)...)
	return s.paint(severityColours[c.Severity], label) + printable.Escape(strings.Join(lines, "\n  ")) + "\n"
}

func (s *storeStatus) verdict() string {
	if s.Well {
		return s.screen.paint(green, "All is well.")
	}
	var names []string
	for _, c := range s.Conditions {
		if c.Severity != condition.Advice && !slices.Contains(names, string(c.Name)) {
			names = append(names, string(c.Name))
		}
	}
	reasons := s.doubts
	if len(names) > 0 {
		var others string
		for _, doubt := range reasons {
			others += strings.Join(wrap(doubt+"."), "\n") + "\n"
		}
		return printable.Escape(others) + s.screen.paint(red, "Not well") + printable.Escape(": "+strings.Join(names, ", ")+".")
	}
	for _, p := range s.Promises {
		if len(s.doubts) == 0 && !p.State.Well() && p.Text != "" && !slices.Contains(reasons, p.Text) {
			reasons = append(reasons, p.Text)
		}
	}
	why := cmp.Or(strings.Join(reasons, "; "), "no server has answered")
	return s.screen.paint(yellow, "Not known to be well") + printable.Escape(": "+strings.TrimSuffix(why, ".")+".")
}

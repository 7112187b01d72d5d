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
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
)

// textWidth is the most columns of a sentence. A command stays on one line, so that it can be pasted.
const textWidth = 96

// String returns the screen. The verdict comes last, where the eye is.
func (s *storeStatus) String() string {
	var b strings.Builder
	if s.Error != "" {
		fmt.Fprintf(&b, "No server has reported its state:\n%s\n", s.Error)
	} else {
		s.writeMembers(&b)
	}
	if s.Keys != nil {
		fmt.Fprintf(&b, "\nThe store has %s.", units.Count(*s.Keys, "key"))
		for _, backup := range s.Backups {
			b.WriteString(" " + backup.String())
		}
		b.WriteString("\n")
	}
	b.WriteString("\n" + s.Promises.String())
	for _, c := range s.Conditions {
		b.WriteString("\n" + c.text(len(s.Members) > 1))
	}
	b.WriteString("\n")
	for _, note := range s.Notes {
		b.WriteString(note + "\n")
	}
	return printable.Escape(b.String() + s.verdict())
}

func (s *storeStatus) writeMembers(w io.Writer) {
	table := display.NewTable(w, "MEMBER", "ROLE", "REVISION", "SIZE", "FREE DISK", "ENDPOINT")
	for _, m := range s.Members {
		role, revision, size, free := m.Role, "-", "-", "-"
		if m.Error != "" {
			role = "no answer"
		}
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
		fmt.Fprintln(table, printable.List([]string{m.Name, role, revision, size, free, cmp.Or(m.Endpoint, "-")}, "\t"))
	}
	_ = table.Flush() // it writes to memory
	for _, m := range s.Members {
		if m.Error != "" {
			fmt.Fprintf(w, "%s did not respond: %s\n", printable.Name(m.Name), m.Error)
		}
	}
}

func (b backupStatus) String() string {
	if b.AgeSeconds == nil {
		return "The age of the " + b.Kind + " backup is unknown: keelson backup list shows whether there is one."
	}
	return fmt.Sprintf("The %s backup is %s old.", b.Kind, units.Roughly(time.Duration(*b.AgeSeconds)*time.Second))
}

func (c conditionLine) text(severalServers bool) string {
	head := strings.ToUpper(string(c.Severity)) + " " + string(c.Name)
	if severalServers {
		head += ", says " + printable.List(c.Servers, ", ")
	}
	if !c.Since.IsZero() && c.Severity != condition.Advice {
		head += ", since " + c.Since.Local().Format(time.DateTime+" MST")
	}
	lines := append([]string{head}, display.Wrap(health.Sentence(c.Text), textWidth)...)
	lines = append(lines, remedyLines(c.Remedy)...)
	if c.Line != "" {
		lines = append(lines, "  "+c.Line)
	}
	return strings.Join(lines, "\n  ") + "\n"
}

func (s *storeStatus) verdict() string {
	if s.Well {
		return "All is well."
	}
	var reasons []string
	for _, c := range s.Conditions {
		if c.Severity != condition.Advice && !slices.Contains(reasons, string(c.Name)) {
			reasons = append(reasons, string(c.Name))
		}
	}
	if len(reasons) == 0 {
		return "NOT KNOWN TO BE WELL: some evidence is missing."
	}
	return "NOT WELL: " + strings.Join(reasons, ", ") + "."
}

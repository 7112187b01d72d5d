// Package display formats results for a terminal or as JSON. It knows no flags.
package display

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"regexp"
	"strings"
	"text/tabwriter"
	"time"
	"unicode/utf8"

	"github.com/keelson-io/keelson/internal/base/human"
)

// Printer prints results as text or JSON. It clears the progress line first.
type Printer struct {
	JSON   bool
	Stdout io.Writer
	Bar    *ProgressLine
	Err    error // the first failure to print
}

// Print prints v as JSON, or the lines.
func (o *Printer) Print(v any, lines ...string) {
	o.Bar.Clear()
	var err error
	if o.JSON {
		err = json.NewEncoder(o.Stdout).Encode(v)
	} else {
		_, err = fmt.Fprintln(o.Stdout, strings.Join(lines, "\n"))
	}
	o.Err = cmp.Or(o.Err, err)
}

// WriteJSON writes v as one line of JSON, with control characters escaped.
func WriteJSON(w io.Writer, v any) error {
	var line bytes.Buffer
	e := json.NewEncoder(&line)
	e.SetEscapeHTML(false)
	if err := e.Encode(v); err != nil {
		return err
	}
	_, err := io.WriteString(w, human.Escape(line.String()))
	return err
}

// NewTable begins a table with these heads. Cells end in a tab. The caller must flush the table.
func NewTable(w io.Writer, heads ...string) *tabwriter.Writer {
	const gap = 2
	table := tabwriter.NewWriter(w, 0, 0, gap, ' ', 0)
	fmt.Fprintln(table, strings.Join(heads, "\t"))
	return table
}

// ProgressLine is a status line on a terminal. It prints nothing if the output is not a terminal.
type ProgressLine struct {
	w     io.Writer // nil without a terminal
	next  time.Time // the earliest time of the next update
	shown bool
}

// progressEvery is the time between updates. An operation that ends before the first update shows no progress.
const progressEvery = time.Second

func NewProgressLine(w io.Writer) *ProgressLine {
	l := &ProgressLine{next: time.Now().Add(progressEvery)}
	if f, ok := w.(*os.File); ok {
		if info, err := f.Stat(); err == nil && info.Mode()&os.ModeCharDevice != 0 {
			l.w = w
		}
	}
	return l
}

func (l *ProgressLine) Terminal() bool { return l.w != nil }

// Due reports whether it is time to update the line. A true result also starts the wait for the next update.
func (l *ProgressLine) Due() bool {
	if l.w == nil || time.Now().Before(l.next) {
		return false
	}
	l.next = time.Now().Add(progressEvery)
	return true
}

// Set replaces the text of the line.
func (l *ProgressLine) Set(text string) {
	if l.w == nil {
		return
	}
	l.Clear()
	l.shown = true
	fmt.Fprint(l.w, text)
}

// Clear erases the line, so that other output can be printed.
func (l *ProgressLine) Clear() {
	if l.shown {
		fmt.Fprint(l.w, "\r\x1b[K")
		l.shown = false
	}
}

// Meter returns a function that shows the progress, rate and remaining time of a step. The argument "unit" formats the amounts.
// The returned function restarts its timer whenever the step's name changes. It treats a total of 0 as unknown.
func (l *ProgressLine) Meter(unit func(int64) string) func(step string, done, total int64) {
	m := meter{unit: unit}
	return func(step string, done, total int64) {
		if step != m.step {
			m.step, m.start = step, time.Now()
		}
		if l.Due() {
			l.Set(m.text(done, total, time.Since(m.start)))
		}
	}
}

type meter struct {
	step  string
	start time.Time
	unit  func(int64) string
}

func (m *meter) text(done, total int64, took time.Duration) string {
	rate := int64(float64(done) / max(took.Seconds(), 0.001))
	if total <= 0 {
		return fmt.Sprintf("%s: %s, %s/s", m.step, m.unit(done), m.unit(rate))
	}
	text := fmt.Sprintf("%s: %3d %%, %s of %s, %s/s", m.step, 100*done/total, m.unit(done), m.unit(total), m.unit(rate))
	if left := total - done; left > 0 && rate > 0 {
		text += fmt.Sprintf(", %v left", time.Duration(left/rate+1)*time.Second)
	}
	return text
}

var (
	lineBreak = regexp.MustCompile(`\s*\n\s*`)
	// unbroken matches text that must stay on one line. Spaces in a row, or between quotes, may belong to the name of a key or a file.
	unbroken = regexp.MustCompile(`(?:"(?:[^"\\]|\\.)*"| {2,}|[^ ])+`)
)

// Wrap breaks a text into lines of at most this width, where it can. It changes only line breaks, and single spaces outside of quotes.
func Wrap(text string, width int) (lines []string) {
	line := ""
	for _, word := range unbroken.FindAllString(lineBreak.ReplaceAllString(strings.TrimSpace(text), " "), -1) {
		switch {
		case line == "":
			line = word
		case utf8.RuneCountInString(line+" "+word) > width:
			lines = append(lines, line)
			line = word
		default:
			line += " " + word
		}
	}
	return append(lines, line)
}

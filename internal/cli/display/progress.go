package display

import (
	"fmt"
	"io"
	"os"
	"time"
)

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

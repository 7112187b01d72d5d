package servecmd

import (
	"context"
	"io"
	"log/slog"
	"strings"

	"github.com/coreos/go-systemd/v22/journal"
)

// journalHandler returns a handler that sends each line to systemd's journal, with a priority that matches the line's level.
func journalHandler(sinks logSinks, format func(io.Writer) slog.Handler) slog.Handler {
	var h byLevel
	for _, priority := range []journal.Priority{journal.PriDebug, journal.PriInfo, journal.PriWarning, journal.PriErr} {
		h = append(h, format(journalWriter{sinks, priority}))
	}
	return h
}

// journalWriter sends lines of one priority to the journal. A line that cannot be sent goes to stderr.
type journalWriter struct {
	logSinks
	priority journal.Priority
}

func (w journalWriter) Write(line []byte) (int, error) {
	if w.toJournal(strings.TrimRight(string(line), "\n"), w.priority, map[string]string{"SYSLOG_IDENTIFIER": "keelson"}) != nil {
		return w.stderr.Write(line)
	}
	return len(line), nil
}

// byLevel has a handler for each of the levels debug, info, warn and error.
type byLevel []slog.Handler

// Enabled implements slog.Handler.
func (h byLevel) Enabled(ctx context.Context, l slog.Level) bool { return h[0].Enabled(ctx, l) }

// Handle implements slog.Handler.
func (h byLevel) Handle(ctx context.Context, r slog.Record) error {
	i := 0
	for _, from := range []slog.Level{slog.LevelInfo, slog.LevelWarn, slog.LevelError} {
		if r.Level >= from {
			i++
		}
	}
	return h[i].Handle(ctx, r)
}

// WithAttrs implements slog.Handler.
func (h byLevel) WithAttrs(attrs []slog.Attr) slog.Handler {
	return h.each(func(one slog.Handler) slog.Handler { return one.WithAttrs(attrs) })
}

// WithGroup implements slog.Handler.
func (h byLevel) WithGroup(name string) slog.Handler {
	return h.each(func(one slog.Handler) slog.Handler { return one.WithGroup(name) })
}

func (h byLevel) each(fn func(slog.Handler) slog.Handler) byLevel {
	all := make(byLevel, len(h))
	for i, one := range h {
		all[i] = fn(one)
	}
	return all
}

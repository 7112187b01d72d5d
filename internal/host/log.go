package host

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

const (
	// A store may log linesPerPeriod lines of each level in a logPeriod.
	linesPerPeriod = 300
	logPeriod      = time.Minute
	// maxLogText limits a text in a line. A slow request is logged with its keys.
	maxLogText = 4 << 10
)

// rateLimited returns a logger for one store, whose clients must not fill the host's log. A log with debug lines has no limits.
func rateLimited(l *slog.Logger) *slog.Logger {
	if l.Enabled(context.Background(), slog.LevelDebug) {
		return l
	}
	return slog.New(rateLimitedHandler{l.Handler(), &logLimits{levels: map[slog.Level]logLimit{}}})
}

type rateLimitedHandler struct {
	slog.Handler
	logLimits *logLimits
}

type logLimits struct {
	mu     sync.Mutex
	levels map[slog.Level]logLimit
}

type logLimit struct {
	since        time.Time
	used, missed int
}

// take reports whether a line may be logged, and how many were left out before it.
func (r *logLimits) take(level slog.Level, now time.Time) (missed int, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	own := r.levels[level]
	if now.Sub(own.since) >= logPeriod {
		missed = own.missed
		own = logLimit{since: now}
	}
	if ok = own.used < linesPerPeriod; ok {
		own.used++
	} else {
		own.missed++
	}
	r.levels[level] = own
	return missed, ok
}

func (h rateLimitedHandler) Handle(ctx context.Context, r slog.Record) error {
	missed, ok := h.logLimits.take(r.Level, r.Time)
	if !ok {
		return nil
	}
	short := slog.NewRecord(r.Time, r.Level, r.Message, r.PC)
	for a := range r.Attrs {
		if a.Value.Kind() == slog.KindString && len(a.Value.String()) > maxLogText {
			a.Value = slog.StringValue(a.Value.String()[:maxLogText] + "...")
		}
		short.AddAttrs(a)
	}
	if missed > 0 {
		short.AddAttrs(slog.Int("not-logged-before", missed))
	}
	return h.Handler.Handle(ctx, short)
}

func (h rateLimitedHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return rateLimitedHandler{h.Handler.WithAttrs(attrs), h.logLimits}
}

func (h rateLimitedHandler) WithGroup(name string) slog.Handler {
	return rateLimitedHandler{h.Handler.WithGroup(name), h.logLimits}
}

// Package logging keeps a failure that lasts from flooding the log, and a log output that hangs from holding up the server. It knows
// nothing of the project.
package logging

import (
	"maps"
	"strings"
	"sync"
	"time"
)

// This file rate-limits log lines about a persistent failure. Each reason is logged immediately, and then once a minute. So the log shows
// the current reason, and is not flooded by frequent failures.

const (
	// Every is the minimum time between two log lines with the same reason.
	Every = time.Minute
	// maxLines bounds the log lines per minute, even if all reasons differ.
	maxLines = 8
)

// Reminder tracks one kind of failure. The zero value is ready and safe for concurrent use.
type Reminder struct {
	mu     sync.Mutex
	logged map[string]time.Time // when each recent reason was logged
}

// Due reports whether the caller should log the failure now. Reasons that differ only in digits, such as ports, count as equal.
func (r *Reminder) Due(reason string) bool {
	reason = withoutDigits(reason)
	now := time.Now()
	r.mu.Lock()
	defer r.mu.Unlock()
	maps.DeleteFunc(r.logged, func(_ string, at time.Time) bool { return now.Sub(at) >= Every })
	if _, known := r.logged[reason]; known || len(r.logged) >= maxLines {
		return false
	}
	if r.logged == nil {
		r.logged = map[string]time.Time{}
	}
	r.logged[reason] = now
	return true
}

func withoutDigits(reason string) string {
	return strings.Map(func(c rune) rune {
		if c >= '0' && c <= '9' {
			return -1
		}
		return c
	}, reason)
}

// Over records that the failure has ended. The next call of Due returns true.
func (r *Reminder) Over() {
	r.mu.Lock()
	defer r.mu.Unlock()
	clear(r.logged)
}

// changePause is the minimum time between two lines of a Latest.
const changePause = 5 * time.Second

// LatestReminder is like Reminder, for advice: the last line must be the current one, even if that was logged shortly before another.
// The zero value is ready. It is not safe for concurrent use.
type LatestReminder struct {
	reason string
	at     time.Time
}

// Due reports whether the caller should log the reason now.
func (l *LatestReminder) Due(reason string) bool {
	reason, since := withoutDigits(reason), time.Since(l.at)
	if since < changePause || reason == l.reason && since < Every {
		return false
	}
	l.reason, l.at = reason, time.Now()
	return true
}

// RateLimit bounds the log lines that a stranger can cause. The zero value is ready and safe for concurrent use.
type RateLimit struct {
	mu             sync.Mutex
	since          time.Time // when the period began
	lines, leftOut int
}

// Admit reports whether a line may be logged now, and how many lines were left out before it.
func (l *RateLimit) Admit(now time.Time, lines int, period time.Duration) (leftOut int, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if now.Sub(l.since) >= period {
		l.since, l.lines = now, 0
	}
	if l.lines == lines {
		l.leftOut++
		return 0, false
	}
	l.lines++
	leftOut, l.leftOut = l.leftOut, 0
	return leftOut, true
}

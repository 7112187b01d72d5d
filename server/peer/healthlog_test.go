package peer

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// lines is a slog.Handler that records each message and its error.
type lines struct {
	slog.Handler
	mu  sync.Mutex
	all []string
}

func newLines() *lines {
	return &lines{Handler: slog.DiscardHandler}
}

func (l *lines) Enabled(context.Context, slog.Level) bool { return true }

func (l *lines) Handle(_ context.Context, r slog.Record) error {
	text := r.Message
	r.Attrs(func(a slog.Attr) bool {
		if a.Key == "error" {
			text += ": " + a.Value.String()
		}
		return true
	})
	l.mu.Lock()
	defer l.mu.Unlock()
	l.all = append(l.all, text)
	return nil
}

// drain returns the lines since the last call.
func (l *lines) drain() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	all := l.all
	l.all = nil
	return all
}

// await waits for n lines that contain text, and returns all lines so far.
func (l *lines) await(t *testing.T, n int, text string) (all []string) {
	t.Helper()
	await.Success(t, fmt.Sprintf("%d lines with %q", n, text), func(context.Context) error {
		all = append(all, l.drain()...)
		found := 0
		for _, line := range all {
			if strings.Contains(line, text) {
				found++
			}
		}
		if found < n {
			return fmt.Errorf("the log has %q", all)
		}
		return nil
	})
	return all
}

// Each reason for an outage is logged at once and then once a minute, up to maxReasons reasons a minute. The recovery is logged once.
func TestHealthLog(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		log := newLines()
		j := newHealthLog(&NetworkOptions{Logger: slog.New(log), repeat: defaultRepeat}, other, []string{"http://b:2380"})
		expect := func(when string, want ...string) {
			t.Helper()
			if got := log.drain(); !slices.Equal(got, want) {
				t.Errorf("%s: %q, want %q", when, got, want)
			}
		}
		// fail simulates one failed attempt per second.
		fail := func(seconds int, reasons ...string) {
			for i := range seconds {
				j.streamDown("control")
				j.failed("control", "away", errors.New(reasons[i%len(reasons)]))
				time.Sleep(time.Second)
			}
		}
		j.streamDown("control")
		j.streamUp("control")
		expect("connected", "peer became active")
		time.Sleep(time.Hour)
		fail(150, "refused")
		expect("150 s", "away: refused", "away: refused", "away: refused")
		fail(1, "timeout")
		expect("another reason", "away: timeout")
		j.streamUp("control")
		expect("back", "peer became active")
		time.Sleep(time.Hour)
		j.streamDown("calls")
		j.streamUp("calls")
		expect("a break that nobody tells of")
		fail(1, "timeout")
		expect("away again", "away: timeout")
		j.streamUp("control")
		expect("back again", "peer became active")
		for range 60 { // the connection flaps
			fail(1, "busy")
			j.streamUp("control")
		}
		expect("coming and going", "away: busy", "peer became active")
		time.Sleep(time.Hour)
		fail(120, "a", "b")
		expect("two by turns", "away: a", "away: b", "away: a", "away: b")
		var texts []string
		for i := range 100 {
			texts = append(texts, fmt.Sprint("reason ", i))
		}
		time.Sleep(time.Hour)
		fail(59, texts...)
		if got := log.drain(); len(got) != maxReasons {
			t.Errorf("got %d lines in a minute, want maxReasons", len(got))
		}
	})
}

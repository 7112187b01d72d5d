package postgres

import (
	"bytes"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// Outages, database warnings and unusable credential files are logged once a minute while they last.
func TestFailuresAreLoggedAgain(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		l := &Log{connector: new(connector), logger: slog.New(slog.NewTextHandler(&log, nil)), opts: Options{URL: "postgres://127.0.0.1/?sslmode=require&sslrootcert=/none"}}
		l.credentials.last = &pgconn.Config{}
		for _, reason := range []string{"refused", "timeout"} {
			for range 120 {
				l.newRetrier(laneQuick).again(t.Context(), errors.New(reason))
				l.logWarning(&pgconn.Notice{Routine: "GetNewTransactionId", Message: "wraparound"})
				l.connConfig()
				time.Sleep(time.Second)
			}
		}
		for line, want := range map[string]int{"error=refused": 2, "error=timeout": 2, "message=wraparound": 4, "stays in use": 4} {
			if got := strings.Count(log.String(), line); got != want {
				t.Errorf("%d lines with %q, want %d:\n%s", got, line, want, log.String())
			}
		}
	})
}

// A malformed notification is ignored. Payloads cannot be trusted, because every role of the database may run NOTIFY.
func TestMalformedNotificationIsIgnored(t *testing.T) {
	for _, digits := range []int{0, 30, 33, 34} {
		var l Log
		if l.notified("a 1 "+strings.Repeat("0", digits), nil); l.hasPeers.Load() {
			t.Errorf("a batch ID of %d digits was accepted", digits)
		}
	}
}

func TestDistantPoolerIsLogged(t *testing.T) {
	for _, c := range []struct {
		direct         bool
		trip           time.Duration
		batches, lines int
	}{
		{trip: 10 * time.Millisecond, batches: 3 * adviceAfter, lines: 1},
		{trip: 10 * time.Millisecond, batches: adviceAfter, direct: true},
		{trip: 10 * time.Millisecond, batches: adviceAfter - 1},
		{trip: 100 * time.Microsecond, batches: adviceAfter},
	} {
		var log bytes.Buffer
		l := newLog(Options{Logger: slog.New(slog.NewTextHandler(&log, nil))}.withDefaults())
		l.privateSessions.Store(true)
		l.direct.Store(c.direct)
		l.pace.Trip(c.trip)
		for range c.batches {
			l.Window()
		}
		if got := strings.Count(log.String(), "behind a pooler"); got != c.lines {
			t.Errorf("%+v: got %d lines", c, got)
		}
	}
}

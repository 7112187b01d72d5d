package sqllog

import (
	"bytes"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// TestFailuresAreLoggedAgain: while storage reads or writes keep failing, the current error is logged once a minute.
func TestFailuresAreLoggedAgain(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		s := &Store{opts: Options{Logger: slog.New(slog.NewTextHandler(&log, nil))}}
		for _, reason := range []string{"away", "refused"} {
			for range 120 {
				s.notWritable(errors.New(reason))
				_ = s.readFailed(t.Context(), errors.New(reason))
				time.Sleep(time.Second)
			}
		}
		for _, line := range []string{"written to\" error=away", "written to\" error=refused", "read\" error=away", "read\" error=refused"} {
			if n := strings.Count(log.String(), line); n != 2 {
				t.Errorf("%d lines with %q, want 2:\n%s", n, line, log.String())
			}
		}
	})
}

// A log whose Submit always fails still serves through Append. Only the warning shows that each write takes two attempts.
func TestFailedFlightsAreLogged(t *testing.T) {
	var log bytes.Buffer
	onFar(t, func(t *testing.T, s farServer) {
		for _, cause := range []error{drivers.ErrNotLeader, errors.New("refused")} {
			for range 4 {
				first, second := s.fly(put("k", "a")), s.fly(put("k", "b"))
				first.answer(cause)
				second.answer(errors.New("an earlier append has failed"))
				first.want(nil)
				second.want(nil)
				time.Sleep(logging.Every / 2)
			}
		}
	}, func(o *Options) { o.Logger = slog.New(slog.NewTextHandler(&log, nil)) })
	if text := log.String(); strings.Count(text, "WARN") != 2 || strings.Count(text, "error=refused") != 2 {
		t.Errorf("want two warnings, both with the cause:\n%s", text)
	}
}

package sqllog

import (
	"bytes"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/simtime"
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

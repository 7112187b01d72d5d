package sqlite

import (
	"bytes"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// While saves fail, the current reason is logged once a minute.
func TestFailuresAreLoggedAgain(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		k := &saver{log: &Log{opts: Options{Logger: slog.New(slog.NewTextHandler(&log, nil))}}}
		for _, reason := range []string{"full", "broken"} {
			for range 120 {
				k.report(errors.New(reason))
				time.Sleep(time.Second)
			}
		}
		for _, line := range []string{"error=full", "error=broken"} {
			if n := strings.Count(log.String(), line); n != 2 {
				t.Errorf("%d lines with %q, want 2:\n%s", n, line, log.String())
			}
		}
	})
}

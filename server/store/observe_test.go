package store

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/server/settings"
)

func TestSlowAppendIsLogged(t *testing.T) {
	var log bytes.Buffer
	opts := Options{Settings: settings.Default()}
	opts.ensureDefaults()
	n := &Store{Settings: opts.Settings, opts: opts, logger: slog.New(slog.NewTextHandler(&log, nil)), counted: opts.Reporting.Counted}
	n.appended(3, 4, 100*time.Millisecond)
	if log.Len() > 0 {
		t.Errorf("logged %q, want nothing", log.String())
	}
	n.appended(3, 4, 101*time.Millisecond)
	for _, part := range []string{"level=WARN", "took=101ms", "expected-duration=100ms", "requests=3", "entries=4"} {
		if !strings.Contains(log.String(), part) {
			t.Errorf("logged %q, without %s", log.String(), part)
		}
	}
}

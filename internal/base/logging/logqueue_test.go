package logging

import (
	"fmt"
	"io"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

func TestHangingOutput(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		r, w := io.Pipe()
		logger, flush := Queued(slog.New(slog.NewTextHandler(w, nil)))
		for i := range maxRecords + 4 {
			logger.With("a", 1).WithGroup("g").Info("m", "i", i)
			synctest.Wait()
		}
		go func() {
			flush()
			w.Close()
		}()
		text, err := io.ReadAll(r)
		lines := strings.Split(strings.TrimSpace(string(text)), "\n")
		if last := lines[len(lines)-1]; err != nil || len(lines) != maxRecords+2 || !strings.HasSuffix(last, "dropped=3") {
			t.Fatalf("%d lines end with %q: %v", len(lines), last, err)
		}
		for i, line := range lines[:maxRecords+1] {
			if !strings.HasSuffix(line, fmt.Sprint("a=1 g.i=", i)) {
				t.Fatalf("line %d is %q", i, line)
			}
		}
	})
}

package etcdv3

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

func TestRefusalLogIsLimited(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var b bytes.Buffer
		var l refusalLog
		logger := slog.New(slog.NewTextHandler(&b, nil))
		for range 2 {
			for range refusalsPerMinute + 7 {
				l.warn(t.Context(), logger, "refused")
			}
			time.Sleep(time.Minute)
		}
		if text := b.String(); strings.Count(text, "\n") != 2*refusalsPerMinute || strings.Count(text, "left-out=7") != 1 {
			t.Errorf("the log has\n%s", text)
		}
	})
}

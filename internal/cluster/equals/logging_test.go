package equals

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

type unreachableLog struct{}

func (unreachableLog) Announce(context.Context, drivers.Server) ([]drivers.Server, error) {
	return nil, errors.New("away")
}

// TestFailuresAreLoggedAgain: while announcements fail, a warning is logged once a minute.
func TestFailuresAreLoggedAgain(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		r := newRoster(rosterOptions{Log: unreachableLog{}, Logger: slog.New(slog.NewTextHandler(&log, nil)), Position: func() int64 { return 0 }})
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute+announceEvery/2)
		defer cancel()
		if err := r.Run(ctx); err != nil {
			t.Fatal(err)
		}
		if n := strings.Count(log.String(), "cannot announce itself"); n != 2 {
			t.Errorf("%d lines in two minutes, want 2:\n%s", n, log.String())
		}
	})
}

package datastore

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func TestAwaitUnused(t *testing.T) {
	other := errors.New("another")
	for name, c := range map[string]struct {
		freeAfter, stopAfter time.Duration
		with, want           error
		lines                int
		took                 time.Duration
	}{
		"free":                   {},
		"free after a while":     {with: drivers.ErrLocked, freeAfter: 4 * time.Second, lines: 1, took: 4 * time.Second},
		"never free":             {with: drivers.ErrLocked, freeAfter: time.Hour, want: drivers.ErrLocked, lines: 1, took: inUseTimeout},
		"a port":                 {with: syscall.EADDRINUSE, freeAfter: time.Hour, want: syscall.EADDRINUSE, lines: 1, took: inUseTimeout},
		"stopped while it waits": {with: drivers.ErrLocked, freeAfter: time.Hour, stopAfter: time.Second, want: context.Canceled, lines: 1, took: time.Second},
		"another error":          {with: other, freeAfter: time.Hour, want: other},
	} {
		t.Run(name, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				ctx, stop := context.WithCancel(t.Context())
				defer stop()
				if c.stopAfter > 0 {
					time.AfterFunc(c.stopAfter, stop)
				}
				var log bytes.Buffer
				start := time.Now()
				err := AwaitUnused(ctx, slog.New(slog.NewTextHandler(&log, nil)), "the data directory /d", func() error {
					if time.Since(start) >= c.freeAfter {
						return nil
					}
					return fmt.Errorf("try: %w", c.with)
				})
				if !errors.Is(err, c.want) || time.Since(start) != c.took || strings.Count(log.String(), "the data directory /d") != c.lines {
					t.Errorf("after %v: %v, logged %q", time.Since(start), err, log.String())
				}
				if c.took == inUseTimeout && !strings.Contains(err.Error(), "the data directory /d is still in use after 30s") {
					t.Error(err)
				}
			})
		})
	}
}

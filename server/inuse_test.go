package server

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/server/config"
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
			synctest.Test(t, func(t *testing.T) {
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

type signalWriter struct {
	text string
	seen chan struct{}
	once sync.Once
}

func (w *signalWriter) Write(p []byte) (int, error) {
	if bytes.Contains(p, []byte(w.text)) {
		w.once.Do(func() { close(w.seen) })
	}
	return len(p), nil
}

// A new server waits until the old one releases the data directory, the --wal-dir or the port.
func TestSuccessorWaits(t *testing.T) {
	for name, shared := range map[string]string{"data directory": "--data-dir", "Raft log": "--wal-dir", "port": "--listen-client-urls"} {
		t.Run(name, func(t *testing.T) {
			values := map[string]string{"--data-dir": t.TempDir(), "--wal-dir": t.TempDir(), "--listen-client-urls": freeURL(t)}
			options := func() config.Options {
				args := []string{"--advertise-client-urls=http://127.0.0.1:1", "--feature-gates=SetMemberLocalAddr=true"}
				for flag, value := range values {
					args = append(args, flag+"="+value)
				}
				opts, _, err := config.Load(config.Input{Args: args})
				if err != nil {
					t.Fatal(err)
				}
				return opts
			}
			old, err := Open(t.Context(), options(), slog.New(slog.DiscardHandler))
			if err != nil {
				t.Fatal(err)
			}
			for flag := range values {
				switch {
				case flag == shared:
				case flag == "--listen-client-urls":
					values[flag] = freeURL(t)
				default:
					values[flag] = t.TempDir()
				}
			}
			waits := &signalWriter{text: "waiting for it to stop", seen: make(chan struct{})}
			opened := make(chan error, 1)
			var log bytes.Buffer
			go func() {
				n, err := Open(t.Context(), options(), slog.New(slog.NewTextHandler(io.MultiWriter(&log, waits), nil)))
				if err == nil {
					err = n.Close()
				}
				opened <- err
			}()
			select {
			case <-waits.seen:
			case err := <-opened:
				t.Errorf("it did not wait: %v", err)
				opened <- err
			}
			if err := old.Close(); err != nil {
				t.Error(err)
			}
			if err := <-opened; err != nil {
				t.Error(err)
			}
			if n := strings.Count(log.String(), "member local address"); n != 1 {
				t.Errorf("the local address was logged %d times, want 1", n)
			}
		})
	}
}

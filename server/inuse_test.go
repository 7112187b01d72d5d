package server_test

import (
	"bytes"
	"errors"
	"io"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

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
			values := map[string]string{"--data-dir": t.TempDir(), "--wal-dir": t.TempDir(), "--listen-client-urls": nt.FreeURL(t)}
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
			old, err := nt.Open(t.Context(), options(), slog.New(slog.DiscardHandler))
			if err != nil {
				t.Fatal(err)
			}
			for flag := range values {
				switch {
				case flag == shared:
				case flag == "--listen-client-urls":
					values[flag] = nt.FreeURL(t)
				default:
					values[flag] = t.TempDir()
				}
			}
			waits := &signalWriter{text: "waiting for it to stop", seen: make(chan struct{})}
			opened := make(chan error, 1)
			var log bytes.Buffer
			go func() {
				n, err := nt.Open(t.Context(), options(), slog.New(slog.NewTextHandler(io.MultiWriter(&log, waits), nil)))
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

// The process that holds the files may be a repair, and may be killed while it exchanges them.
func TestRepairDuringTheWait(t *testing.T) {
	opts := comingBack(t, t.TempDir(), "--restore-if-empty=false", "--wal-dir="+t.TempDir())
	holder := opts
	holder.WALDir = ""
	old, err := nt.Open(t.Context(), holder, slog.New(slog.DiscardHandler))
	assert.OK(t, err)
	waits := &signalWriter{text: "another process uses the data directory", seen: make(chan struct{})}
	var noting sync.WaitGroup
	defer noting.Wait()
	noting.Go(func() {
		select {
		case <-waits.seen:
		case <-time.After(time.Minute):
		}
		if err := errors.Join(datadir.WriteFile(datadir.Repairing.In(opts.DataDir), nil), old.Close()); err != nil {
			t.Error(err)
		}
	})
	n, err := nt.Open(t.Context(), opts, slog.New(slog.NewTextHandler(waits, nil)))
	if err == nil {
		assert.OK(t, n.Close())
	}
	assert.Fails(t, err, "a repair of the data directory")
}

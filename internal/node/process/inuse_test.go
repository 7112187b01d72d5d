package process_test

import (
	"bytes"
	"io"
	"log/slog"
	"strings"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/server/config"
	nt "github.com/keelson-io/keelson/test/nodetest"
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

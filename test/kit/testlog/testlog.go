// Package testlog collects the log of a server that runs inside a test.
package testlog

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/test/kit/await"
)

// Log collects output. It is safe for concurrent use.
type Log struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *Log) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(b)
}

func (l *Log) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

// Logger returns a logger that writes to l.
func (l *Log) Logger() *slog.Logger { return slog.New(slog.NewTextHandler(l, nil)) }

// Await waits until the log contains text.
func (l *Log) Await(tb testing.TB, text string) {
	tb.Helper()
	await.Success(tb, "a line in the log", func(context.Context) error { return l.Has(text) })
}

// Has returns an error unless the log contains text.
func (l *Log) Has(text string) error {
	if all := l.String(); !strings.Contains(all, text) {
		return fmt.Errorf("the log lacks %q:\n%s", text, all)
	}
	return nil
}

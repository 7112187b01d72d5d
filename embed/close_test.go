package embed_test

import (
	"context"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/embed"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/shortdir"
)

// slowFailure is a log that makes the failure of the last upload take longer than a stop without a backup may.
type slowFailure struct {
	slog.Handler
	seen *atomic.Bool
}

func (h slowFailure) Enabled(context.Context, slog.Level) bool { return true }
func (h slowFailure) WithAttrs([]slog.Attr) slog.Handler       { return h }

func (h slowFailure) Handle(_ context.Context, r slog.Record) error {
	if strings.Contains(r.Message, "without having uploaded") {
		time.Sleep(2500 * time.Millisecond)
		h.seen.Store(true)
	}
	return nil
}

// A program that exits after "defer srv.Close()" must not cut the last upload off.
func TestCloseWaitsForTheLastUpload(t *testing.T) {
	slow.Test(t)
	place, log := filepath.Join(t.TempDir(), "backup"), slowFailure{slog.DiscardHandler, new(atomic.Bool)}
	s, err := embed.Start(t.Context(), embed.Config{Dir: shortdir.New(t), Logger: slog.New(log), Flags: []string{"--backup-to=" + place, "--backup-continuous=1h"}})
	assert.OK(t, err)
	t.Cleanup(func() { <-s.Done() })
	nt.AwaitBackup(t, place, 1)
	assert.OK(t, errors.Join(os.Rename(place, place+".away"), os.WriteFile(place, nil, 0o600)))
	etcdtest.Create(t, etcdtest.Client(t, s.ClientConfig()), "last", "v")
	assert.Fails(t, s.Close(), "the continuous backup may lack the last writes")
	assert.Equal(t, log.seen.Load(), true)
}

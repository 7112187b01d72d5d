package server

import (
	"bytes"
	"context"
	"log/slog"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/store"
)

// sizes is a fake log that shrinks when it is defragmented.
type sizes struct {
	store.Log
	size, inUse int64
}

func (s *sizes) Size(context.Context) (int64, int64, error) { return s.size, s.inUse, nil }
func (s *sizes) Defragment(context.Context) error           { s.size = s.inUse; return nil }

func TestDefragAtStartHonorsThreshold(t *testing.T) {
	for _, c := range []struct {
		threshold uint
		size      int64
		says      string
	}{
		{0, 5 << 20, ""},
		{3, 5 << 20, "Skipping defragmentation"},
		{2, 3 << 20, "finished defragmenting directory"},
	} {
		var log bytes.Buffer
		fake := &sizes{size: 5 << 20, inUse: 3 << 20}
		if err := defragAtStart(t.Context(), fake, c.threshold, slog.New(slog.NewTextHandler(&log, nil))); err != nil {
			t.Fatal(err)
		}
		if fake.size != c.size || !strings.Contains(log.String(), c.says) || c.says == "" && log.Len() > 0 {
			t.Errorf("%+v: size %d, logged %s", c, fake.size, log.String())
		}
	}
}

func TestRaftDefaults(t *testing.T) {
	var log bytes.Buffer
	logger := slog.New(slog.NewTextHandler(&log, nil))
	var opts config.Options
	setRaftDefaults(&opts, logger)
	if opts.SnapshotCount != 10000 || opts.SnapshotCatchUpEntries != 5000 ||
		!strings.Contains(log.String(), "updating snapshot-count to default") || !strings.Contains(log.String(), "updating snapshot catch-up entries to default") {
		t.Errorf("got options %+v and log %s, want both defaults set and logged", opts, log.String())
	}
	log.Reset()
	if setRaftDefaults(&opts, logger); log.Len() > 0 {
		t.Errorf("the second call logged %s, want nothing", log.String())
	}
}

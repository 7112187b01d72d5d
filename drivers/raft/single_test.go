package raft

import (
	"errors"
	"log/slog"
	"path/filepath"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/sqlite"
)

// A single member must start and restart without waiting for a tick. The tick interval is an hour here, so any such wait hangs the test.
func TestSingleNeedsNoTick(t *testing.T) {
	dir := t.TempDir()
	o := Options{
		Database: sqlite.Options{Path: filepath.Join(dir, "db")}, Dir: filepath.Join(dir, "raft"),
		HeartbeatInterval: time.Hour, Logger: slog.New(slog.DiscardHandler),
	}
	if err := Bootstrap(o, Identity{Cluster: 1, Member: 1}, []uint64{1}, drivers.End{}); err != nil {
		t.Fatal(err)
	}
	for i := range byte(2) {
		o.NoDirectIO = i == 1
		l, err := Open(t.Context(), o)
		if err != nil {
			t.Fatal(err)
		}
		err = l.Start(func(Identity) (Network, error) { return noNetwork{}, nil })
		if l.directIO() == o.NoDirectIO {
			t.Errorf("direct I/O is %v with NoDirectIO %[1]v", o.NoDirectIO)
		}
		b := &drivers.Batch{ID: drivers.BatchID{i + 1}, Entries: []drivers.Entry{{Meta: []byte("m")}}}
		if err := errors.Join(err, l.Append(t.Context(), l.Known().End, b), l.Close()); err != nil {
			t.Fatal(err)
		}
	}
}

package backups

import (
	"context"
	"fmt"
	"log/slog"
	"math"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/server/snapshot"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog"
)

// sizes is a fake log that reports the bytes in use.
type sizes struct {
	store.Log
	inUse int64
}

func (s *sizes) Size(context.Context) (int64, int64, error) { return s.inUse, s.inUse, nil }

// estimated is a fake log that only estimates its data size, as Postgres does.
type estimated struct{ *sizes }

func (estimated) Needs(_, bytes int64) int64 { return bytes }

// The estimated size of a snapshot depends on its contents, and is capped by the bytes that the log uses.
func TestSnapshotSize(t *testing.T) {
	data, err := sqllog.Open(t.Context(), sqllog.Options{Log: memory.NewDatastore()})
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = data.Run(t.Context()) }()
	for i := range 500 {
		if _, err := data.Do(t.Context(), &pb.PutRequest{Key: fmt.Appendf(nil, "k%d", i%50), Value: []byte(strings.Repeat("v", 3000))}, 0); err != nil {
			t.Fatal(err)
		}
	}
	stream, err := snapshot.New(snapshot.Options{Store: data, Dir: t.TempDir(), Logger: slog.New(slog.DiscardHandler), Raft: func() (term, index uint64) { return 1, 1 }}).Open(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	size := stream.Size()
	if err := stream.Close(); err != nil {
		t.Error(err)
	}
	for inUse, want := range map[int64][2]int64{math.MaxInt64: {size, 2 * size}, size / 3: {size / 3, size / 3}} {
		got, err := (&scheduled{store: &store.Store{Data: data}, log: &sizes{inUse: inUse}}).snapshotSize(t.Context())
		if err != nil || got < want[0] || got > want[1] {
			t.Errorf("with %d in use: %d, %v; the snapshot takes %d", inUse, got, err, size)
		}
	}
	// snapshotSize must ignore a size that the log only estimates. A database that has lost its statistics reports almost no bytes.
	if got, err := (&scheduled{store: &store.Store{Data: data}, log: estimated{&sizes{inUse: 8192}}}).snapshotSize(t.Context()); err != nil || got < size || got > 2*size {
		t.Errorf("with an estimated size: got %d, %v; the snapshot takes %d", got, err, size)
	}
}

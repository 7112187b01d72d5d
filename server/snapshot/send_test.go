package snapshot

import (
	"context"
	"errors"
	"io"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/simtime"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// dumpingStore is a dumper with so many values of 64 KiB.
type dumpingStore struct {
	Source
	values int
}

func (s dumpingStore) Dump(_ context.Context, begin func(*mvcc.Dump) (func(*mvcc.Row) error, error)) (*mvcc.Index, error) {
	var puts []any
	for range s.values {
		puts = append(puts, &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 64<<10)})
	}
	batch, _ := mvcc.Evaluate(mvcc.NewIndex(), mvcc.Env{}, puts)
	entries := batch.Entries()
	dump := mvcc.NewDump(batch.Index(drivers.End{Position: int64(len(entries))}))
	add, err := begin(dump)
	for i := 0; err == nil && i < len(entries); i++ {
		err = dump.Add(&entries[i], add)
	}
	return dump.Index(), err
}

// sendUnread sends a snapshot to a reader that reads nothing until Send has returned.
func sendUnread(t *testing.T, values int, free int64) (stream *etcdfile.Stream, _ error) {
	d := simdisk.New(t.TempDir(), 1)
	t.Cleanup(d.Close)
	d.SetFree(free)
	err := maker(d.Dir(), dumpingStore{values: values}).Send(t.Context(), func(s *etcdfile.Stream) { stream = s })
	if stream == nil {
		t.Fatalf("Send started no stream: %v", err)
	}
	vacant(t, d.Dir())
	return stream, err
}

// The file for a slow reader must leave a reserve on the disk. A snapshot of 180 values has about 12 MiB, and the pipe holds more than
// 2 MiB. So the file takes about 10 MiB. The reserve is a third of the snapshot, and a store below 8 MiB has none.
func TestSlowReaderLeavesReserve(t *testing.T) {
	for _, c := range []struct {
		name   string
		values int
		free   int64
		want   error
	}{
		{"the file does not fit", 180, 6 << 20, syscall.ENOSPC},
		{"the file fits only without the reserve", 180, 11 << 20, syscall.ENOSPC},
		{"the file and the reserve fit", 180, 15 << 20, nil},
		{"a small file takes the reserve of a larger store", 140, 8 << 20, syscall.ENOSPC},
		{"the file of a small store does not fit", 100, 1 << 20, syscall.ENOSPC},
	} {
		t.Run(c.name, func(t *testing.T) {
			simtime.Test(t, func(t *testing.T) {
				stream, err := sendUnread(t, c.values, c.free)
				if !errors.Is(err, c.want) {
					t.Errorf("Send = %v, want %v", err, c.want)
				}
				if err == nil {
					if got := revisions(t, read(t, stream)); len(got) != c.values {
						t.Errorf("got revisions %v, want %d", got, c.values)
					}
					return
				}
				defer stream.Close()
				if _, err := io.Copy(io.Discard, stream); err == nil {
					t.Error("the stream of a failed snapshot ends without an error")
				}
			})
		})
	}
}

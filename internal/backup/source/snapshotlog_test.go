package source

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// valueAt returns the value of revision rev. Some values are empty, and some take several pages.
func valueAt(rev int64) []byte { return bytes.Repeat(fmt.Appendf(nil, "<%d>", rev), int(rev%5*rev)) }

// write returns a file that is compacted at revision 2. Each revision up to last changes the key "k".
func write(t *testing.T, last int64) (*etcdfile.File, string) {
	path := filepath.Join(t.TempDir(), "db")
	w, err := etcdfile.Create(path)
	assert.OK(t, err)
	for rev := int64(2); rev <= last; rev++ {
		kv, err := proto.Marshal(&mvccpb.KeyValue{Key: []byte("k"), Value: valueAt(rev), CreateRevision: 2, ModRevision: rev, Version: rev - 1})
		assert.OK(t, err)
		assert.OK(t, w.Add(etcdfile.Row{Revision: etcdfile.Revision{Main: rev}, KeyValue: kv}))
	}
	assert.OK(t, w.Finish(&etcdfile.Meta{Compact: 2, Leases: []etcdfile.Lease{{ID: 7, TTL: 60}}}))
	f, err := etcdfile.Open(path, etcdfile.Options{})
	assert.OK(t, err)
	t.Cleanup(func() { f.Close() })
	return f, path
}

func TestRevisions(t *testing.T) {
	for _, last := range []int64{4, 1100} { // bbolt puts a small bucket inside its parent's page
		f, _ := write(t, last)
		for asked, want := range map[int64]int64{0: last, 2: 2, 3: 3, last - 1: last - 1} {
			l, err := openSnapshotLog(t.Context(), f, asked)
			assert.OK(t, err)
			s, err := sqllog.Open(t.Context(), sqllog.Options{Log: l, Logger: slog.New(slog.DiscardHandler)})
			assert.OK(t, err)
			if ix := s.Index(); ix.Rev != want || l.Revision != want || ix.Compact != 2 || ix.Lease(7) == nil {
				t.Fatalf("revision %d of %d: the index is at %d, the log at %d", asked, last, ix.Rev, l.Revision)
			}
			got := [][]byte{make([]byte, len(valueAt(want)))}
			err = s.RangeInto(t.Context(), &pb.RangeRequest{Key: []byte("k")}, func(*mvcc.Selection) [][]byte { return got })
			if assert.OK(t, err); !bytes.Equal(got[0], valueAt(want)) {
				t.Errorf("revision %d of %d: got %.20q", asked, last, got[0])
			}
			rev := int64(3) // the compaction and its barrier follow revision 2
			assert.OK(t, l.Scan(t.Context(), drivers.ScanOptions{After: 3, UpTo: want + 1, Values: true}, func(entries []drivers.Entry) error {
				for _, e := range entries {
					if e.Position != rev+1 || !bytes.Equal(e.Value, valueAt(rev)) {
						t.Fatalf("revision %d is at position %d, with %.20q", rev, e.Position, e.Value)
					}
					rev++
				}
				return nil
			}))
			if rev != want+1 {
				t.Errorf("the scan ended before revision %d, want %d", rev, want+1)
			}
		}
		for _, rev := range []int64{1, last + 1} {
			if _, err := openSnapshotLog(t.Context(), f, rev); !errors.Is(err, ErrNotKept) || !strings.Contains(err.Error(), fmt.Sprintf("from 2 to %d", last)) {
				t.Errorf("revision %d of %d: got %v", rev, last, err)
			}
		}
	}
}

func TestFileChangesLater(t *testing.T) {
	f, path := write(t, 4)
	l, err := openSnapshotLog(t.Context(), f, 0)
	assert.OK(t, err)
	data, err := os.ReadFile(path)
	assert.OK(t, err)
	assert.OK(t, os.WriteFile(path, bytes.ReplaceAll(data, []byte("<2>"), []byte("<9>")), 0o600))
	if err := l.Values(t.Context(), []int64{1}, make([][]byte, 1)); !errors.Is(err, errSnapshotChanged) {
		t.Errorf("got %v", err)
	}
}

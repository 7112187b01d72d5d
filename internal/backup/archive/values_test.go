package archive

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// oneObject is a place with a single object. It counts the reads, and fails them on request.
type oneObject struct {
	destination.Target
	data  []byte
	reads atomic.Int64
	away  atomic.Bool
}

var errAway = errors.New("the bucket is away")

func (o *oneObject) ReadObject(_ context.Context, _ string, offset, length int64) ([]byte, error) {
	if o.reads.Add(1); o.away.Load() {
		return nil, errAway
	}
	return o.data[offset : offset+length], nil
}

// The View of blockView has this many pieces, with this many puts each. The first put of each piece changes the same key.
const testBlocks, testPuts = 20, 10

func secretAt(position int64) []byte { return fmt.Appendf(nil, "secret %04d", position) }

// blockView returns a View that keeps only one block in memory.
func blockView(t *testing.T) (*View, *oneObject) {
	packer, ix := NewPacker(nil), mvcc.NewIndex()
	var pieces []*Piece
	for range testBlocks {
		var puts []any
		for i := range int64(testPuts) {
			position := ix.End.Position + i + 1
			puts = append(puts, &pb.PutRequest{Key: fmt.Append(nil, min(i, 1)*position), Value: secretAt(position)})
		}
		b, _ := mvcc.Evaluate(ix, mvcc.Env{}, puts)
		added := packer.Add(&drivers.Batch{Time: time.Now(), Entries: b.Entries()})
		piece, err := packer.Pack(0)
		if err := errors.Join(added, err); err != nil {
			t.Fatal(err)
		}
		pieces, ix = append(pieces, piece), b.Index(piece.To)
	}
	o := NewLog(1, TimelineID{}, 0, pieces)
	place := &oneObject{data: Encode(o, pieces)}
	v := &View{reader: &reader{place: place}}
	stored, err := v.reader.pieces(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range stored {
		p.extent = &extent{object: o, at: p.valuesAt, size: p.Values.Size} // each decoding is one read
		v.add(p, p.entries())
	}
	v.initValues()
	v.cache.limit = 1
	t.Cleanup(func() { v.Close() })
	place.reads.Store(0)
	return v, place
}

// readPage reads one put of every piece, as a page of a list does.
func readPage(t *testing.T, v *View, put int64) error {
	var positions []int64
	for piece := range int64(testBlocks) {
		positions = append(positions, piece*7%testBlocks*testPuts+put+1)
	}
	values := make([][]byte, len(positions))
	if err := v.Values(t.Context(), positions, values); err != nil {
		return err
	}
	for i, position := range positions {
		if !bytes.Equal(values[i], secretAt(position)) {
			t.Errorf("position %d: got %q", position, values[i])
		}
	}
	return nil
}

func readPages(t *testing.T, v *View, first int64) {
	for put := first; put < testPuts; put++ {
		if err := readPage(t, v, put); err != nil {
			t.Error(err)
		}
	}
}

func TestListDecodesEachBlockOnce(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("TMPDIR", dir)
	v, place := blockView(t)
	v.OnSlow(func(err error) { t.Error(err) })
	if readPages(t, v, 1); place.reads.Load() != testBlocks {
		t.Errorf("%d reads for %d blocks", place.reads.Load(), testBlocks)
	}
	s := &v.cache.spill
	if _, ok := s.read(0, 1); ok || len(v.cache.blocks) != 1 {
		t.Errorf("a replaced value is in the file: %v; %d blocks are in memory", ok, len(v.cache.blocks))
	}
	data, err := io.ReadAll(s.file)
	if names, _ := os.ReadDir(dir); err != nil || len(data) == 0 || bytes.Contains(data, []byte("secret")) || len(names) > 0 {
		t.Errorf("the file has %q, error %v, and the names %v", data, err, names)
	}
	if _, err := s.file.WriteAt(make([]byte, len(data)/2), 0); err != nil {
		t.Fatal(err)
	}
	readPages(t, v, 0) // the lost and the replaced values come from their blocks
}

func TestValuesWithoutTemporaryFile(t *testing.T) {
	t.Setenv("TMPDIR", filepath.Join(t.TempDir(), "missing"))
	v, _ := blockView(t)
	warnings := 0
	v.OnSlow(func(error) { warnings++ })
	if readPages(t, v, 0); warnings != 1 {
		t.Errorf("%d warnings", warnings)
	}
}

func TestValuesAfterOutage(t *testing.T) {
	v, place := blockView(t)
	for _, away := range []bool{true, false} {
		place.away.Store(away)
		var readers sync.WaitGroup
		for put := range int64(testPuts) {
			readers.Go(func() {
				if err := readPage(t, v, put); errors.Is(err, errAway) != away || (err != nil) != away {
					t.Errorf("away is %v: got %v", away, err)
				}
			})
		}
		readers.Wait()
	}
}

// Another fetch may push a block out of memory after Values has looked into the file.
func TestBlockThatLeftMeanwhileIsNotFetched(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	v, place := blockView(t)
	for piece := range 2 {
		if _, err := v.decoded(t.Context(), piece); err != nil {
			t.Fatal(err)
		}
	}
	values := make([][]byte, 1)
	err := v.readBlock(t.Context(), []int64{2}, []int{0}, values)
	if err != nil || !bytes.Equal(values[0], secretAt(2)) || place.reads.Load() != 2 {
		t.Errorf("got %q and the error %v, after %d reads of 2 blocks", values[0], err, place.reads.Load())
	}
}

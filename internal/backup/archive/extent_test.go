package archive

import (
	"errors"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"
	"time"
	"weak"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// noisyObject returns a log object whose pieces have one put each. Keys and values cannot be compressed.
func noisyObject(t *testing.T, count, keyBytes, valueBytes int) (*Object, *oneObject) {
	packer, ix, noise := NewPacker(nil), mvcc.NewIndex(), rand.NewChaCha8([32]byte{})
	var pieces []*Piece
	for range count {
		data := make([]byte, keyBytes+valueBytes)
		_, _ = noise.Read(data)
		b, _ := mvcc.Evaluate(ix, mvcc.Env{}, []any{&pb.PutRequest{Key: data[:keyBytes], Value: data[keyBytes:]}})
		added := packer.Add(&drivers.Batch{Time: time.Now(), Entries: b.Entries()})
		piece, err := packer.Pack(0)
		if err := errors.Join(added, err); err != nil {
			t.Fatal(err)
		}
		pieces, ix = append(pieces, piece), b.Index(piece.To)
	}
	o := NewLog(1, TimelineID{}, 2, pieces)
	return o, &oneObject{data: Encode(o, pieces)}
}

func TestReadsAreJoined(t *testing.T) {
	for _, c := range [][3]int{{1024, 10, 10}, {1024, 300, 2000}, {1024, 2000, 300}, {1024, 300, 9000}, {18, 10, 1 << 20}} {
		o, place := noisyObject(t, c[0], c[1], c[2])
		for _, restores := range []bool{true, false} {
			place.reads.Store(0)
			v := &View{reader: &reader{place: place}, At: o.Last()}
			pieces, err := v.reader.pieces(t.Context(), o)
			var positions []int64
			for _, p := range pieces {
				v.add(p, 1)
				positions = append(positions, v.last)
			}
			v.initValues()
			ix, indexErr := v.Index(t.Context())
			if err := errors.Join(err, indexErr); err != nil {
				t.Fatal(err)
			}
			values := make([][]byte, len(positions))
			if restores {
				err = v.Live(t.Context(), ix, func(_ string, at *mvcc.Version, value []byte) error {
					values[at.Position-1] = value
					return nil
				})
			} else {
				err = v.Values(t.Context(), positions, values)
			}
			if got := place.reads.Load(); err != nil || len(slices.Concat(values...)) != c[0]*c[2] || got > 2+o.Size/8e6 {
				t.Errorf("%v: %d reads for %d bytes, error %v", c, got, o.Size, err)
			}
		}
	}
}

// A reader without room for the meta blocks takes one more request for each pass over them, and not one for each piece.
// Live does not keep the index, which would take most of a restore's memory.
func TestLargeRestoreKeepsLittle(t *testing.T) {
	const count, valueBytes = 200, 300
	o, place := noisyObject(t, count, 2000, valueBytes)
	v := &View{reader: &reader{place: place, machine: machine.Machine{Shrink: 1 << 20}}, At: o.Last()}
	pieces, err := v.reader.pieces(t.Context(), o)
	for _, p := range pieces {
		if v.add(p, 1); p.metas != nil {
			t.Fatal("a meta block is kept")
		}
	}
	opened := place.reads.Load()
	ix, indexErr := v.Index(t.Context())
	if err := errors.Join(err, indexErr); err != nil {
		t.Fatal(err)
	}
	index, bytes := weak.Make(ix), 0
	err = v.Live(t.Context(), ix, func(_ string, _ *mvcc.Version, value []byte) error {
		if bytes == 0 {
			if runtime.GC(); index.Value() != nil {
				t.Error("the index is still in memory")
			}
		}
		bytes += len(value)
		return nil
	})
	if reads := place.reads.Load() - opened; err != nil || bytes != count*valueBytes || reads > 3 {
		t.Errorf("got %d bytes of values in %d reads, and the error %v; want %d in at most 3", bytes, reads, err, count*valueBytes)
	}
}

// Live drops the extents that it has passed, although their dead values were never read.
func TestLiveLeavesExtents(t *testing.T) {
	o, place := noisyObject(t, 36, 10, 1<<20)
	v := &View{reader: &reader{place: place}, At: o.Last()}
	pieces, err := v.reader.pieces(t.Context(), o)
	b := mvcc.NewIndex().Edit(false)
	for _, p := range pieces {
		v.add(p, 1)
	}
	err = errors.Join(err, v.Scan(t.Context(), drivers.ScanOptions{}, func(entries []drivers.Entry) error {
		if entries[0].Position%2 == 1 {
			return nil
		}
		return b.Load(entries)
	}))
	keys := 0
	err = errors.Join(err, v.Live(t.Context(), b.Index(drivers.End{}), func(string, *mvcc.Version, []byte) error { keys++; return nil }))
	if kept, last := v.reader.extents.size(), pieces[len(pieces)-1].extent.size; err != nil || keys != 18 || int64(kept) > last {
		t.Errorf("got %d keys and the error %v; %d bytes are still cached, want at most the last extent of %d", keys, err, kept, last)
	}
}

func TestBadCompressionIsNotUploaded(t *testing.T) {
	p := NewPacker(nil)
	good := p.encoder.EncodeAll([]byte("entries"), nil)
	for _, compressed := range [][]byte{good[:len(good)-1], p.encoder.EncodeAll([]byte("Entries"), nil), nil} {
		if p.check(compressed, []byte("entries")) == nil {
			t.Errorf("%x has passed", compressed)
		}
	}
}

// Each page of a list needs other blocks of every extent, and the extents of a large backup do not fit into memory together.
func TestPagesDoNotRepeatDownloads(t *testing.T) {
	for _, limit := range []int{1, 5000, int(cacheBytes())} {
		v, o, place := noisyView(t, limit)
		for page := range int64(50) {
			v.reader.extents.taken(v.pieces[0].extent, o.Size) // other extents need the room
			values := make([][]byte, 2)
			if err := v.Values(t.Context(), []int64{page + 1, page + 51}, values); err != nil || len(slices.Concat(values...)) != 200 {
				t.Fatalf("page %d: got %x and error %v", page, values, err)
			}
		}
		if got := place.reads.Load(); got > 3 {
			t.Errorf("with %d bytes for values, the object was read %d times", limit, got)
		}
	}
}

// noisyView returns a View of one extent with a hundred blocks.
func noisyView(t *testing.T, limit int) (*View, *Object, *oneObject) {
	o, place := noisyObject(t, 100, 10, 100)
	v := &View{reader: &reader{place: place}}
	pieces, err := v.reader.pieces(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	for _, p := range pieces {
		v.add(p, 1)
	}
	v.initValues()
	t.Cleanup(func() { v.Close() })
	v.cache.limit = limit
	return v, o, place
}

func TestBlocksYieldToExtents(t *testing.T) {
	for _, limit := range []int{16_000, 18_000, 20_000} {
		v, _, _ := noisyView(t, limit)
		for position := range int64(99) {
			if err := v.Values(t.Context(), []int64{position + 1}, make([][]byte, 1)); err != nil {
				t.Fatal(err)
			}
		}
		if blocks, extents := v.cache.bytes, int(v.reader.extents.bytes); extents == 0 || blocks+extents > limit || blocks > limit/4 {
			t.Errorf("blocks take %d bytes, and extents %d; the limit is %d", blocks, extents, limit)
		}
	}
}

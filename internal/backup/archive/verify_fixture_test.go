package archive

import (
	"context"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"filippo.io/age"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// shelf is a place in memory. An object without data is listed, but cannot be read.
type shelf struct {
	destination.Target
	data map[string][]byte
	// reading is called before each read, if set.
	reading func(name string) error
}

func (s *shelf) String() string { return "shelf/" }

func (s *shelf) ReadObject(_ context.Context, name string, offset, length int64) ([]byte, error) {
	if s.reading != nil {
		if err := s.reading(name); err != nil {
			return nil, err
		}
	}
	data := s.data[name]
	if data == nil {
		return nil, fs.ErrNotExist
	}
	size := int64(len(data))
	return slices.Clone(data[min(offset, size):min(offset+length, size)]), nil
}

func (s *shelf) ScanObjects(_ context.Context, prefix string, begin func() destination.Visitor) error {
	visit := begin()
	for name, data := range s.data {
		switch {
		case !strings.HasPrefix(name, prefix):
		case data == nil:
			visit(name, 1000)
		default:
			visit(name, int64(len(data)))
		}
	}
	return nil
}

// sample writes a timeline, and remembers the keys at each revision.
type sample struct {
	t        testing.TB
	place    *shelf
	store    StoreID
	timeline TimelineID
	packer   *Packer
	index    *mvcc.Index
	values   map[int64][]byte // by position
	states   map[int64]map[string]string
	// objects has every object by a short name, and pieces has their pieces.
	objects map[string]*Object
	pieces  map[string][]*Piece
}

// newSample writes every kind of object. The base "old" begins the span, and the base "new" lies between "merged" and "later".
func newSample(t testing.TB, store StoreID, timeline TimelineID, recipients ...age.Recipient) *sample {
	s := &sample{
		t: t, place: &shelf{data: map[string][]byte{}}, store: store, timeline: timeline, packer: NewPacker(recipients), index: mvcc.NewIndex(),
		values: map[int64][]byte{}, states: map[int64]map[string]string{}, objects: map[string]*Object{}, pieces: map[string][]*Piece{},
	}
	s.piece(&pb.LeaseGrantRequest{ID: 7, TTL: 60}, s.change("a"), s.change("b"), &pb.PutRequest{Key: []byte("leased"), Lease: 7}, s.change("c"))
	s.put("claim", &Object{Kind: KindClaim, Number: timeline.Number, Reason: First, Range: Range{ToRev: s.index.Rev, Latest: s.now()}})
	s.base("old", nil)
	s.log("log", s.piece(s.change("a"), s.change("d"), &pb.AuthUserAddRequest{Name: "ann"}))
	s.log("merged", s.piece(&pb.DeleteRangeRequest{Key: []byte("b")}, s.change("e")), s.piece(&pb.CompactionRequest{Revision: 7}, s.change("a")))
	s.base("new", nil)
	s.log("later", s.piece(&pb.LeaseRevokeRequest{ID: 7}, s.change("f")))
	s.log("newest", s.piece(s.change("g"), s.change("c")))
	return s
}

func (s *sample) now() int64 { return 1_700_000_000_000 + 1000*s.index.End.Position }

// change returns a put whose value differs from all others, also from those of other samples.
func (s *sample) change(key string) *pb.PutRequest {
	return &pb.PutRequest{Key: []byte(key), Value: fmt.Appendf(nil, "%s after %d of %d, %d", key, s.index.Rev, s.store, s.timeline.Number)}
}

func (s *sample) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *sample) pack() *Piece {
	p, err := s.packer.Pack(0)
	s.must(err)
	return p
}

// piece evaluates each request as a batch.
func (s *sample) piece(requests ...any) *Piece {
	s.packer.Begin(s.index.End, s.index.Rev)
	for _, r := range requests {
		b, results := mvcc.Evaluate(s.index, mvcc.Env{}, []any{r})
		s.must(results[0].Err)
		for _, e := range b.Entries() {
			s.values[e.Position] = e.Value
		}
		s.index = b.Index(endAt(s.index.End.Position + int64(len(b.Entries()))))
		s.must(s.packer.Add(&drivers.Batch{ID: s.index.End.Batch, Time: time.UnixMilli(s.now()), Entries: b.Entries()}))
		state := map[string]string{}
		for key, v := range s.index.Scan(mvcc.Everything, s.index.Rev) {
			state[key] = string(s.values[v.Position])
		}
		s.states[s.index.Rev] = state
	}
	return s.pack()
}

func (s *sample) put(short string, o *Object, pieces ...*Piece) {
	o.Store, o.Timeline = s.store, s.timeline
	s.place.data[o.Name()], s.objects[short], s.pieces[short] = Encode(o, pieces), o, pieces
}

func (s *sample) log(short string, pieces ...*Piece) {
	s.put(short, NewLog(s.store, s.timeline, int64(len(pieces)-1), pieces), pieces...)
}

// base writes the present state in two parts, SHORT0 and SHORT1. The last argument may change the entries first.
func (s *sample) base(short string, edit func([]drivers.Entry) []drivers.Entry) {
	var entries []drivers.Entry
	r := mvcc.NewRestorer(s.index.Rev, func(e drivers.Entry) error {
		entries = append(entries, e)
		return nil
	})
	for key, k := range s.index.InLogOrder() {
		s.must(r.Add(&mvcc.Row{Main: k.Main, Sub: k.Sub, KeyValue: mvcc.AppendKeyValue(nil, key, k, s.values[k.Position])}))
	}
	s.must(r.Finish(s.index.Metadata()))
	if edit != nil {
		entries = edit(entries)
	}
	s.packer.Begin(drivers.End{}, 0)
	for i, part := range [][]drivers.Entry{entries[:2], entries[2:]} {
		s.must(s.packer.Add(&drivers.Batch{Time: time.UnixMilli(s.now()), Entries: part}))
		o := &Object{Kind: KindBase, Range: Range{To: s.index.End, ToRev: s.index.Rev, Latest: s.now()}, Number: int64(i), Final: i == 1}
		s.put(fmt.Sprint(short, i), o, s.pack())
	}
}

func (s *sample) name(short string) string { return s.objects[short].Name() }

// copyOfPlace returns a place that a test may change. It must not write to the bytes of an object.
func (s *sample) copyOfPlace() *shelf { return &shelf{data: maps.Clone(s.place.data)} }

func storeIn(t *testing.T, place destination.Target) *StoreBackup {
	t.Helper()
	c, err := List(t.Context(), place)
	if err != nil || len(c.Stores) != 1 {
		t.Fatalf("got %+v and error %v, want one store", c, err)
	}
	return c.Stores[0]
}

func verdictOf(t *testing.T, place destination.Target, o VerifyOptions) *Findings {
	t.Helper()
	verdicts, err := storeIn(t, place).Verify(t.Context(), o)
	if err != nil || len(verdicts) == 0 {
		t.Fatalf("got %d verdicts and error %v", len(verdicts), err)
	}
	return verdicts[0]
}

// stretchesOf formats the revisions of the stretches. A question mark stands for one that was not replayed.
func stretchesOf(v *Findings) string {
	var all []string
	for _, s := range v.Stretches {
		all = append(all, fmt.Sprintf("%d-%d%s", s.First.Revision, s.Last.Revision, map[bool]string{false: "?"}[s.Replayed]))
	}
	return strings.Join(all, " ")
}

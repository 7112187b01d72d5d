package sqllog

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// journal collects the lines of a logger.
type journal struct {
	mu   sync.Mutex
	text strings.Builder
}

func (j *journal) Write(p []byte) (int, error) {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.text.Write(p)
}

func (j *journal) option(o *Options) { o.Logger = slog.New(slog.NewTextHandler(j, nil)) }

func (j *journal) count(text string) int {
	j.mu.Lock()
	defer j.mu.Unlock()
	return strings.Count(j.text.String(), text)
}

func withoutCache(o *Options) { o.CacheBytes = 1 }

// startDamaged returns a store with the keys a, b and c at the revisions 2, 3 and 4. The value of b, at position 2, is damaged.
func startDamaged(t *testing.T, start starter, change ...func(*Options)) *server {
	s := start(t, memory.NewDatabase(), append(change, withoutCache)...)
	for _, k := range []string{"a", "b", "c"} {
		s.must(put(k, "old"))
	}
	s.mem.Damage(2, memory.BadValue)
	return s
}

const aboutB = `keelson: the stored value of key "b" at revision 3 is damaged`

// messageOf returns the text that a client gets for an error about damage.
func messageOf(err error) string {
	if d, ok := errors.AsType[*damage.Error](err); ok && errors.Is(err, drivers.ErrCorrupt) {
		return d.Message()
	}
	return fmt.Sprint(err)
}

func valueIs(key, value string) *pb.Compare {
	return &pb.Compare{Key: []byte(key), Target: pb.Compare_VALUE, TargetUnion: &pb.Compare_Value{Value: []byte(value)}}
}

// Each reader fails if, and only if, it needs the damaged value.
func TestDamagedValue(t *testing.T) { bothWays(t, testDamagedValue) }

func testDamagedValue(t *testing.T, start starter) {
	var logged journal
	s, ctx := startDamaged(t, start, logged.option), t.Context()
	list := func(r *pb.RangeRequest) error {
		r.Key, r.RangeEnd = []byte("a"), []byte("z")
		_, _, err := s.Range(ctx, r)
		return err
	}
	do := func(request any) error { _, err := s.do(request); return err }
	hash := func(rev int64) error { _, err := s.HashKV(ctx, rev); return err }
	history := func(from int64) error {
		return s.History(ctx, s.Index(), from, func([]*mvcc.Event) bool { return true })
	}
	extent, err := s.Extent(ctx)
	if err != nil {
		t.Fatal(err)
	}
	changes := func(w Wanted) error { return s.Changes(ctx, extent, w, func([]Change) error { return nil }) }
	_, readTxn := s.ReadTxn(ctx, &pb.TxnRequest{Compare: []*pb.Compare{valueIs("b", "old")}})
	stream := s.RangeStream(ctx, &pb.RangeRequest{Key: []byte("b")}, 100, func(*pb.RangeResponse) error { return nil })
	for name, err := range map[string]error{
		"list": list(&pb.RangeRequest{}), "sorted by value": list(&pb.RangeRequest{KeysOnly: true, SortTarget: pb.RangeRequest_VALUE}),
		"stream": stream, "read-only compare": readTxn, "hash": hash(0), "history": history(2), "snapshot": s.takeSnapshot().err,
		"changes":      changes(Wanted{Keys: mvcc.Everything}),
		"ignore_value": do(&pb.PutRequest{Key: []byte("b"), IgnoreValue: true}),
		"compare":      do(&pb.TxnRequest{Compare: []*pb.Compare{valueIs("a", "old"), valueIs("b", "old")}, Success: create("d", "").Success}),
	} {
		if got := messageOf(err); got != aboutB {
			t.Errorf("%s: got %s, want %s", name, got, aboutB)
		}
	}
	for name, err := range map[string]error{
		"keys only": list(&pb.RangeRequest{KeysOnly: true}), "count": list(&pb.RangeRequest{CountOnly: true}), "limit": list(&pb.RangeRequest{Limit: 1}),
		"earlier hash": hash(2), "later history": history(4), "changes without values": changes(Wanted{Keys: mvcc.Everything, KeysOnly: true}),
		"compare that is not reached": do(&pb.TxnRequest{Compare: []*pb.Compare{valueIs("a", "other"), valueIs("b", "old")}}),
		"health":                      s.Failure(),
	} {
		if err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
	if rev := s.Index().Rev; rev != 4 {
		t.Errorf("the refused writes have moved the revision to %d", rev)
	}
	if n := logged.count("key=b revision=3 current=true"); n != 1 || logged.count("level=ERROR") != 1 || logged.count("a test has damaged it") != 1 {
		t.Errorf("want one error with the key and the driver's advice:\n%s", &logged.text)
	}
	if got := s.DamageStats(); got.Damaged != 1 || got.Found != 1 {
		t.Errorf("got %+v, want one damaged entry", got)
	}
}

// The key of a damaged value can be overwritten, and a compaction removes the damaged value.
func TestDamagedValueGoes(t *testing.T) { bothWays(t, testDamagedValueGoes) }

func testDamagedValueGoes(t *testing.T, start starter) {
	s := startDamaged(t, start)
	_, err := s.do(&pb.PutRequest{Key: []byte("b"), Value: []byte("new"), PrevKv: true})
	if got := messageOf(err); !strings.Contains(got, "has taken effect") || !strings.Contains(got, `"b" at revision 3`) || s.get("b") != "new" {
		t.Fatalf("got %s and the value %q, want a write without an answer", got, s.get("b"))
	}
	s.must(&pb.CompactionRequest{Revision: 5})
	if _, err := s.HashKV(t.Context(), 0); err != nil {
		t.Errorf("hash before the scrub: %v", err)
	}
	if err := s.takeSnapshot().err; err != nil {
		t.Errorf("snapshot before the scrub: %v", err)
	}
	if n, err := s.Prune(t.Context(), func(context.Context) error { return nil }); n != 1 || err != nil {
		t.Errorf("Prune removed %d entries: %v", n, err)
	}
}

func TestSeveralDamagedValues(t *testing.T) {
	s := start(t, memory.NewDatabase(), withoutCache)
	for i := range int64(5) {
		s.must(put(fmt.Sprint("k\n", i), "v"))
		s.mem.Damage(i+1, memory.BadValue)
	}
	want := `keelson: 5 stored values are damaged: key "k\n0" at revision 2, key "k\n1" at revision 3, key "k\n2" at revision 4, and 2 more`
	_, _, err := s.Range(t.Context(), &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")})
	for _, err := range []error{err, s.takeSnapshot().err} {
		if got := messageOf(err); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

// A rewind can replace a damaged value, but cannot bring one back.
func TestRewindPastDamage(t *testing.T) {
	s := start(t, memory.NewDatabase())
	for _, v := range []string{"1", "2", "3"} {
		s.must(put("b", v))
	}
	s.mem.Damage(2, memory.BadValue)
	s.mem.Damage(3, memory.BadValue)
	extent, err := s.Extent(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	var got []Rewound
	rewind := func(rev int64) error {
		return s.Rewound(t.Context(), extent, rev, Wanted{Keys: mvcc.Everything}, func(keys []Rewound) error { got = keys; return nil })
	}
	if err := rewind(2); err != nil || len(got) != 1 || string(got[0].Value) != "1" || got[0].Same {
		t.Errorf("got %+v, %v, want the value 1", got, err)
	}
	if got := messageOf(rewind(3)); got != aboutB {
		t.Errorf("got %s, want %s", got, aboutB)
	}
}

// A server gets past a damaged value that another server has appended.
func TestFollowPastDamage(t *testing.T) {
	s := start(t, memory.NewDatabase())
	foreign(t, s.mem, put("a", "1"), put("b", "2"), put("c", "3"))
	s.mem.Damage(2, memory.BadValue)
	if got := s.get("c"); got != "3" || s.Failure() != nil || s.DamageStats().Damaged != 1 {
		t.Errorf("got %q, the failure %v and %+v", got, s.Failure(), s.DamageStats())
	}
}

// A damaged meta does not fail the store either. The gauge shows such damage, although its position is unknown.
func TestDamagedMeta(t *testing.T) {
	var logged journal
	s := startDamaged(t, start, logged.option)
	s.mem.Damage(2, memory.BadMeta)
	_, _, err := s.Range(t.Context(), &pb.RangeRequest{Key: []byte("b")})
	if got := messageOf(err); !strings.Contains(got, "stored data is damaged") || logged.count("a test has damaged it") != 1 {
		t.Errorf("got %s and the log:\n%s", got, &logged.text)
	}
	if s.Failure() != nil || s.DamageStats().Damaged != 1 || s.get("c") != "old" {
		t.Errorf("got the failure %v and %+v", s.Failure(), s.DamageStats())
	}
}

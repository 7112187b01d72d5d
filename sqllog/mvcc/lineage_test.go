package mvcc

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// descendant is a log with its index. A copy of the struct is a copy of the disk.
type descendant struct {
	ix      *Index
	log     []drivers.Entry
	running bool
	// earlier makes it write as a release without a lineage.
	earlier bool
}

func newDescendant() *descendant { return &descendant{ix: NewIndex()} }

func (d *descendant) copied() *descendant { return &descendant{ix: d.ix, log: slices.Clip(d.log)} }

// commit returns the number of entries.
func (d *descendant) commit(requests ...any) int {
	env := Env{NewGeneration: lineage.NewID, BeginGeneration: !d.running, Callers: slices.Repeat([]*Caller{ServerItself}, len(requests))}
	if d.earlier {
		env.NewGeneration = nil
	}
	b, _ := Evaluate(d.ix, env, requests)
	if len(b.Entries()) == 0 {
		return 0
	}
	var id drivers.BatchID
	binary.BigEndian.PutUint64(id[:], rand.Uint64())
	b.Stamp(&id)
	d.running = d.running || b.BeganGeneration()
	d.log = append(d.log, b.Entries()...)
	d.ix = b.Index(drivers.End{Position: d.ix.End.Position + int64(len(b.Entries())), Batch: id})
	return len(b.Entries())
}

// scrub compacts, and removes all that is superseded.
func (d *descendant) scrub() {
	d.commit(&pb.CompactionRequest{Revision: d.ix.Rev})
	b := d.ix.Edit(false)
	freed := Positions(b.TakeSuperseded(d.ix.End.Position))
	d.ix = b.Index(d.ix.End)
	d.log = slices.DeleteFunc(slices.Clone(d.log), func(e drivers.Entry) bool { return slices.Contains(freed, e.Position) })
}

func (d *descendant) expiry(lease int64) *Expire {
	if l := d.ix.Lease(lease); l != nil {
		return &Expire{ID: lease, Entry: l.Entry()}
	}
	return &Expire{ID: lease}
}

func putOf(key string, lease int64) *pb.PutRequest {
	return &pb.PutRequest{Key: []byte(key), Lease: lease}
}

func TestWhatCountsAsAClientsWrite(t *testing.T) {
	base := newDescendant()
	base.commit(&pb.LeaseGrantRequest{ID: 1, TTL: 9}, putOf("leased", 1), putOf("k", 0),
		&pb.AuthUserAddRequest{Name: RootName, HashedPassword: "eA=="}, &pb.AuthUserGrantRoleRequest{User: RootName, Role: RootName})
	for _, c := range []struct {
		request any
		want    lineage.Relation
	}{
		{putOf("k", 0), lineage.Ahead},
		{&pb.DeleteRangeRequest{Key: []byte("k")}, lineage.Ahead},
		{&pb.LeaseRevokeRequest{ID: 1}, lineage.Ahead},
		{&pb.AuthRoleAddRequest{Name: "r"}, lineage.Ahead},
		{&EnableAuth{}, lineage.Ahead},
		{&Quota{Prefix: "/", Keys: 9}, lineage.Ahead},
		{base.expiry(1), lineage.Same},
		{&Bump{By: 1_000_000}, lineage.Same},
		{&pb.LeaseGrantRequest{ID: 2, TTL: 9}, lineage.Same},
		{&pb.CompactionRequest{Revision: 2}, lineage.Same},
		{&Barrier{}, lineage.Same},
	} {
		d := base.copied()
		if d.commit(c.request) == 0 {
			t.Fatalf("%T has written nothing", c.request)
		}
		grown := len(d.ix.Lineage().Generations) - len(base.ix.Lineage().Generations)
		if got := lineage.Compare(d.ix.Lineage(), base.ix.Lineage()); got != c.want || (grown == 1) != (c.want == lineage.Ahead) {
			t.Errorf("%T: the relation is %d, with %d more generations; want %d", c.request, got, grown, c.want)
		}
	}
}

func TestLineageCostsFewEntries(t *testing.T) {
	d := newDescendant()
	d.commit(&pb.LeaseGrantRequest{ID: 1, TTL: 9}, &pb.LeaseGrantRequest{ID: 2, TTL: 9}, putOf("a", 1), putOf("b", 2))
	if n := d.commit(putOf("c", 0)); n != 1 {
		t.Errorf("an ordinary put takes %d entries, want 1", n)
	}
	if n := d.commit(d.expiry(1), d.expiry(2)); n != 5 {
		t.Errorf("two expiries take %d entries, want two each and one tally", n)
	}
	if n := d.copied().commit(&Barrier{}); n != 1 {
		t.Errorf("a start without clients takes %d entries, want only its own", n)
	}
}

func TestEarlierReleaseEndsTheLineage(t *testing.T) {
	d := newDescendant()
	d.commit(putOf("a", 0))
	before := d.ix.Lineage()
	d.earlier = true
	if d.commit(putOf("b", 0)); d.ix.Lineage() != nil {
		t.Fatalf("the lineage after a write of an earlier release is %+v, want none", d.ix.Lineage())
	}
	one, other := d.copied(), d.copied()
	one.running = true // as an equal server that has written before
	one.commit(&Barrier{})
	if v := one.ix.Lineage().Judge(before.Point()); v != lineage.Unknown {
		t.Errorf("the adopted store judges its former lineage as %d, want Unknown", v)
	}
	one.commit(putOf("c", 0))
	other.commit(putOf("d", 0))
	if got := lineage.Compare(one.ix.Lineage(), other.ix.Lineage()); got != lineage.Forked {
		t.Errorf("two copies that were adopted separately have the relation %d, want Forked", got)
	}
}

// TestLineageSurvivesScrubsAndLoads also cuts each batch at every revision, as a restore may.
func TestLineageSurvivesScrubsAndLoads(t *testing.T) {
	random, d := rand.New(rand.NewPCG(testseed.For(t), 0)), newDescendant()
	request := func() any {
		lease := 1 + random.Int64N(3)
		return []any{
			putOf(fmt.Sprint(random.IntN(4)), 0), putOf(fmt.Sprint(random.IntN(4)), lease), &pb.DeleteRangeRequest{Key: fmt.Append(nil, random.IntN(4))},
			&pb.LeaseGrantRequest{ID: lease, TTL: 9}, d.expiry(lease), d.expiry(lease), &Bump{By: 100}, &pb.AuthRoleAddRequest{Name: fmt.Sprint(random.Int())},
		}[random.IntN(8)]
	}
	for range 500 {
		before := len(d.log)
		d.commit(request(), request(), request())
		wrote := int64(0)
		loaded := NewIndex().Edit(false)
		for i := range d.log {
			if err := loaded.Load(d.log[i : i+1]); err != nil {
				t.Fatal(err)
			}
			r, _ := Decode(&d.log[i])
			if i < before || len(r.Changes) == 0 && r.Marker == 0 {
				continue
			}
			cut := loaded.Index(drivers.End{}).LoggedLineage()
			if r.Marker == 0 && r.Cause.Reason != LeaseExpired {
				wrote = r.Changes[0].Main
			}
			if own := r.Marker != 0 || r.Cause.Reason == LeaseExpired; own && cut.Tally.Revision >= loaded.Rev() || wrote != 0 && cut.Tally.Revision != wrote {
				t.Fatalf("at revision %d the tally is %+v, but a client has last written %d", loaded.Rev(), cut.Tally, wrote)
			}
			if v := d.ix.Lineage().Judge(cut.Point()); v != lineage.Has {
				t.Fatalf("the store judges its revision %d as %d", loaded.Rev(), v)
			}
		}
		want := d.ix.Lineage()
		if random.IntN(5) == 0 {
			d.scrub()
			d.running = false
		}
		loader, reader := NewLoader(), new(LineageReader)
		for i := range d.log {
			if loader.Load(d.log[i:i+1]) != nil || reader.Add(&d.log[i]) != nil {
				t.Fatalf("position %d is malformed", d.log[i].Position)
			}
		}
		for _, got := range []*lineage.Lineage{d.ix.Lineage(), loader.Finish(d.ix.End).Lineage(), reader.Lineage(d.ix.End)} {
			if d.ix.End.Position > 0 && !reflect.DeepEqual(got.Encode(), want.Encode()) {
				t.Fatalf("got %+v, want %+v", got, want)
			}
		}
	}
	if d.scrub(); len(slices.DeleteFunc(d.log, func(e drivers.Entry) bool { return !HoldsLineage(&e) })) > 2 {
		t.Error("the scrubbed log has more than one list and one tally")
	}
}

func TestPendingLineageHoldsOnlyAtItsEnd(t *testing.T) {
	restored := newDescendant()
	restored.earlier = true
	restored.commit(putOf("k", 0))
	pending := lineage.Pending{Batch: restored.ix.End.Batch, Lineage: lineage.Adopt(7, 2).Begin(8, 2).At(lineage.Tally{Revision: 2, Settings: 1})}
	member := restored.copied()
	member.ix = member.ix.WithPending(pending)
	leader, overtaken := member.copied(), member.copied()
	leader.commit(&Barrier{})
	leader.scrub()
	overtaken.earlier = true
	overtaken.commit(putOf("k", 0))
	loader := NewLoader()
	if err := loader.Load(leader.log); err != nil {
		t.Fatal(err)
	}
	for name, c := range map[string]struct {
		ix   *Index
		want lineage.Point
	}{
		"before the first batch":        {member.ix, pending.Lineage.Point()},
		"the first leader":              {leader.ix, pending.Lineage.Point()},
		"its log alone":                 {loader.Finish(leader.ix.End), pending.Lineage.Point()},
		"after an earlier release":      {overtaken.ix, lineage.Point{}},
		"a restart after that, as well": {overtaken.ix.WithPending(pending), lineage.Point{}},
	} {
		if got := c.ix.Lineage().Point(); got != c.want {
			t.Errorf("%s: the point is %v, want %v", name, got, c.want)
		}
	}
}

func TestOnlyAnUntouchedStoreNeedsNoLineage(t *testing.T) {
	known := lineage.Point{Known: true}
	assert.Equal(t, NewIndex().Lineage().Point(), known)
	assert.Equal(t, NewIndex().LoggedLineage().Point(), known)
	for _, request := range []any{putOf("k", 0), &pb.AuthRoleAddRequest{Name: "r"}, &Quota{Prefix: "/", Keys: 9}} {
		if s := storeAfter(t, request); s.Lineage() != nil || s.LoggedLineage() != nil {
			t.Errorf("the lineage is known after a %T of an earlier release", request)
		}
	}
}

func TestOnlyUnexplainedWritesAreAdopted(t *testing.T) {
	raised := newDescendant()
	raised.commit(&Bump{By: 100})
	raised.commit(putOf("k", 0))
	assert.Equal(t, raised.ix.Lineage().Adopted, false)

	// This batch ID looks like that of a store without writes.
	old := &descendant{ix: storeAfter(t, putOf("k", 0)).Index}
	old.ix.End.Batch[0] = 1
	lineage.Stamp((*[16]byte)(&old.ix.End.Batch), 0)
	assert.Equal(t, old.commit(deleteOf("missing")), 0) // the adoption waits for a write
	old.commit(putOf("k", 0))
	assert.Equal(t, old.ix.Lineage().Adopted, true)
}

func TestWaiveGivesUpTheWritesOfAnotherHistory(t *testing.T) {
	d := newDescendant()
	d.commit(putOf("a", 0))
	other, earlier := d.copied(), d.copied()
	other.commit(putOf("b", 0))
	lost := other.ix.Lineage()
	earlier.earlier = true
	assert.Equal(t, earlier.commit(&Waive{Other: lost}), 0)
	assert.Equal(t, d.commit(&Waive{}), 0)
	assert.Equal(t, d.ix.Lineage().Judge(lost.Point()), lineage.Lacks)
	d.commit(&Waive{Other: lost})
	assert.Equal(t, d.ix.Lineage().Judge(lost.Point()), lineage.Waived)
}

func TestRestoredLogKeepsItsLineage(t *testing.T) {
	for _, want := range []*lineage.Lineage{nil, lineage.Adopt(7, 2)} {
		log, r := restoring()
		assert.OK(t, r.Put("k", &Version{Main: 2, Create: 2, Count: 1}, nil), r.Descend(want, 2))
		var reader LineageReader
		for _, e := range log.sorted() {
			assert.OK(t, reader.Add(&e))
			assert.Equal(t, HoldsLineage(&e), e.Position == 2)
		}
		log.end.Batch = drivers.BatchID{1}
		reader.Stamp(&log.end.Batch)
		assert.Equal(t, log.end.Batch != drivers.BatchID{1}, want != nil)
		assert.Equal(t, log.load(t).Lineage().Point(), want.Point())
	}
}

func TestPendingLineageOfAnotherBatchIsIgnored(t *testing.T) {
	own := lineage.Adopt(7, 2)
	ix := storeAfter(t, putOf("k", 0)).WithPending(lineage.Pending{Lineage: own})
	for _, ignored := range []lineage.Pending{{}, {Batch: drivers.BatchID{1}, Lineage: lineage.Adopt(8, 2)}} {
		assert.Equal(t, ix.WithPending(ignored).Lineage(), own)
	}
}

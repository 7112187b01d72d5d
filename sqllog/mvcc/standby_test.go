package mvcc

import (
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestOnlyAWholeCopyGivesASnapshot(t *testing.T) {
	for _, c := range []struct {
		record   Standby
		revision int64
		refusal  string
	}{
		{Standby{}, 9, ""},
		{Standby{Phase: Following, Diverged: "gone", Whole: 5}, 9, ""},
		{Standby{Phase: Copying, Whole: 9}, 9, ""},
		{Standby{Phase: Copying, Whole: 5, Diverged: "gone"}, 5, ""},
		{Standby{Phase: Copying, Whole: 5}, 9, "last whole copy is at revision 5"},
		{Standby{Phase: Copying}, 9, "no whole copy yet"},
		{Standby{Phase: Copying, Diverged: "gone"}, 9, "no whole copy yet"},
	} {
		ix := &Index{Rev: 9, standby: c.record}
		whole, err := ix.ForSnapshot()
		if c.refusal == "" {
			assert.OK(t, err)
		} else {
			assertIs(t, err, ErrCopying)
			assert.Fails(t, err, c.refusal)
		}
		assert.Equal(t, [2]int64{whole.Rev, ix.Rev}, [2]int64{c.revision, 9})
	}
}

func TestOnlyAnOwnersRecordLeavesTheLog(t *testing.T) {
	for phase := Copying; phase <= Owner; phase++ {
		s := Standby{Phase: phase, ID: 3, Unfenced: true}
		e := s.entry()
		assert.Equal(t, StandbyIn(&e), s)
		assert.Equal(t, HoldsOwner(&e), phase == Owner)
		assert.Equal(t, s.EncodeOwner() != nil, phase == Owner)
		assert.Equal(t, DecodeOwner(e.Meta) == s, phase == Owner)
		e.Kind = KindPut
		assert.Equal(t, StandbyIn(&e), Standby{})
		assert.Equal(t, HoldsOwner(&e), false)
	}
	for _, meta := range [][]byte{nil, {restoredMeta}} {
		assert.Equal(t, HoldsOwner(&drivers.Entry{Kind: KindBarrier, Meta: meta}), false)
	}
}

func TestOnlyAnUntouchedStoreBecomesAStandby(t *testing.T) {
	for _, request := range []any{
		putValue("a", ""), &pb.LeaseGrantRequest{ID: 1, TTL: 1}, &pb.AuthRoleAddRequest{Name: "r"}, &Quota{Prefix: "/a/", Keys: 1},
	} {
		assertIs(t, storeAfter(t, request).do(&Mirror{Next: &Standby{Phase: Copying}}), ErrOutdated)
	}
}

func TestMirroredLeases(t *testing.T) {
	following := Standby{Phase: Following}
	s := newMirrored(t, following)
	leased, plain := change("a", 2, 2, 1), change("b", 3, 3, 1)
	leased.Lease = 1
	s.must(t, &Mirror{Expect: following, Changes: []Event{leased, plain}})
	assert.Equal(t, s.Lease(1).TTL, unknownTTL)
	assert.Equal(t, s.leases.total(), 1)
	both := &Mirror{Expect: following, Leases: []Lease{{ID: 1, TTL: 5}, {ID: 2, TTL: 6}, {ID: 3, TTL: 7}}}
	assert.Equal(t, s.ask(both).Entries, 3)
	assert.Equal(t, s.ask(both).Entries, 0)
	assert.Equal(t, s.Lease(1).TTL, 5)
	s.must(t, &Mirror{Expect: following, Leases: both.Leases[2:], AllLeases: true})
	assert.Equal(t, [3]bool{s.Lease(1) != nil, s.Lease(2) != nil, s.Lease(3) != nil}, [3]bool{true, false, true})

	// Only the cutover restarts their time.
	entry := s.Lease(1).Entry()
	s.must(t, &Mirror{Expect: following, Next: &Standby{Phase: Cutting}})
	assert.Equal(t, s.Lease(1).Entry(), entry)
	s.must(t, &Mirror{Expect: s.Standby(), Raise: 100, Next: &Standby{Phase: Owner, Unfenced: true}})
	assert.Equal(t, s.Lease(1).Entry() > entry, true)
	assert.Equal(t, s.Raised(), 103)
	assert.Equal(t, s.ask(&Mirror{Expect: s.Standby(), Next: &Standby{Phase: Owner}}).Entries, 1)
}

func TestMirroredCompactions(t *testing.T) {
	for _, c := range []struct {
		phase   Phase
		compact int64
		ends    bool
		want    error
	}{
		{Following, 2, false, nil}, {Following, 3, false, nil}, {Following, 4, false, ErrOutdated},
		{Copying, 3, false, ErrOutdated}, {Copying, 2, true, ErrOutdated}, {Copying, 3, true, nil}, {Copying, 9, true, nil},
	} {
		s := newMirrored(t, Standby{Phase: c.phase})
		s.must(t, &Mirror{Expect: s.Standby(), Changes: []Event{change("a", 2, 2, 1), change("a", 3, 2, 2)}})
		m := &Mirror{Expect: s.Standby(), Compact: c.compact}
		if c.ends {
			m.Next = &Standby{Phase: Following}
		}
		if assertIs(t, s.do(m), c.want); c.want == nil {
			assert.Equal(t, [2]int64{s.Compact, s.Rev}, [2]int64{c.compact, max(c.compact, 3)})
			assert.Equal(t, s.ask(&Mirror{Expect: s.Standby(), Compact: c.compact}).Entries, 0)
		}
	}
}

func TestMirrorFailsAsAWhole(t *testing.T) {
	s := newMirrored(t, Standby{Phase: Following})
	for _, m := range []*Mirror{{Raise: 1<<63 - 1}, {Quotas: []Quota{{Prefix: "/a/", Keys: -1}}}} {
		m.Expect, m.Changes = s.Standby(), []Event{change("a", 2, 2, 1)}
		assert.Equal(t, s.do(m) != nil, true)
		assert.Equal(t, s.Rev, 1)
	}
}

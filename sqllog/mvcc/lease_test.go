package mvcc

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/assert"
)

type leaseState struct {
	ttl, remaining, entry, renewal int64
	keys                           map[string]bool
}

// leaseModel is a naive store of leases.
type leaseModel map[int64]*leaseState

// request applies a request to the model, or returns the error that the store should return. The last argument is the log's last
// position after the request.
func (m leaseModel) request(request any, position int64) error {
	switch r := request.(type) {
	case *pb.LeaseGrantRequest:
		if m[r.ID] != nil {
			return ErrLeaseExists
		}
		m[r.ID] = &leaseState{ttl: r.TTL, entry: position, renewal: position, keys: map[string]bool{}}
	case *pb.LeaseRevokeRequest:
		if m[r.ID] == nil {
			return ErrLeaseNotFound
		}
		delete(m, r.ID)
	case *Expire:
		if l := m[r.ID]; l == nil || l.entry != r.Entry {
			return ErrLeaseNotFound
		}
		delete(m, r.ID)
	case *Renew:
		l := m[r.ID]
		if l == nil {
			return ErrLeaseNotFound
		}
		l.remaining, l.entry, l.renewal = 0, position, position
	case *Checkpoint:
		c := r.Leases[0]
		if l := m[c.ID]; l != nil && l.remaining != c.Remaining && (c.Entry == 0 || c.Entry == l.entry) {
			l.remaining, l.entry = c.Remaining, position
			if c.Remaining == 0 {
				l.renewal = position
			}
		}
	case *pb.PutRequest:
		if r.Lease != 0 && m[r.Lease] == nil {
			return ErrLeaseNotFound
		}
		for _, l := range m {
			delete(l.keys, string(r.Key))
		}
		if r.Lease != 0 {
			m[r.Lease].keys[string(r.Key)] = true
		}
	}
	return nil
}

// compareLeases compares the leases of an index with the model. In a scrubbed log, Renewal may return 0 for a checkpointed lease.
func compareLeases(t *testing.T, what string, ix *Index, m leaseModel, scrubbed bool) {
	t.Helper()
	n := 0
	for l := range ix.Leases() {
		n++
		want := m[l.ID]
		if want == nil {
			t.Fatalf("%s: unexpected lease %d", what, l.ID)
		}
		keys := slices.Collect(l.Keys())
		for _, k := range keys {
			if !want.keys[k] {
				t.Fatalf("%s: lease %d has key %q", what, l.ID, k)
			}
		}
		renewal := l.Renewal() == want.renewal || scrubbed && l.Renewal() == 0 && l.Remaining > 0
		if l.TTL != want.ttl || l.Remaining != want.remaining || l.Entry() != want.entry || !renewal || len(keys) != len(want.keys) {
			t.Fatalf("%s: lease %d: TTL %d, %d left, entry %d, renewal %d, keys %q; the model has %+v", what, l.ID, l.TTL, l.Remaining, l.Entry(), l.Renewal(), keys, want)
		}
	}
	if n != len(m) {
		t.Fatalf("%s: %d leases, the model has %d", what, n, len(m))
	}
}

// Three servers see the same leases at the same positions. The first server writes the log, the second applies the new entries,
// and the third loads the log after scrubs.
func TestLeasesOnSeveralServers(t *testing.T) {
	for seed := range uint64(12) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 7))
			m, log := leaseModel{}, newTestLog()
			writer, follower := NewIndex(), NewIndex()
			granted := map[int64]int64{}
			var freed []int64 // to be scrubbed, in ascending order
			for range 300 {
				request := randomLease(r, m, writer)
				b, results := Evaluate(writer, Env{}, []any{request})
				end := log.append(b.Entries())
				writer = b.Index(end)
				if err := m.request(request, end.Position); !errors.Is(results[0].Err, err) {
					t.Fatalf("%T %v: %v, the model says %v", request, request, results[0].Err, err)
				}
				if renew, ok := request.(*Renew); ok && results[0].Err == nil && results[0].Response != m[renew.ID].ttl {
					t.Fatalf("renewal: got %v, want the TTL", results[0].Response)
				}
				compareLeases(t, "the writer", writer, m, false)
				for l := range writer.Leases() {
					if g, known := granted[l.ID]; known && g != l.Grant {
						t.Fatalf("lease %d: Grant changed", l.ID)
					}
					granted[l.ID] = l.Grant
				}
				for id := range granted {
					if m[id] == nil {
						delete(granted, id)
					}
				}
				if r.IntN(4) == 0 {
					follower = followLeases(t, log, follower)
					compareLeases(t, "the follower", follower, m, false)
				}
				if r.IntN(20) == 0 {
					follower = followLeases(t, log, follower)
					var more []int64
					writer, more = pruneAll(writer, 10)
					freed = append(freed, more...)
					slices.Sort(freed)
					n := r.IntN(len(freed) + 1)
					log.scrub(freed[:n])
					freed = freed[n:]
					compareLeases(t, "after a reload", log.load(t), m, true)
				}
			}
		})
	}
}

// followLeases loads the log's new entries, and checks that Builder.Leases lists every changed lease.
func followLeases(t *testing.T, log *testLog, ix *Index) *Index {
	t.Helper()
	b := ix.Edit(true)
	for _, e := range log.sorted() {
		if e.Position > ix.End.Position {
			if err := b.Load([]drivers.Entry{e}); err != nil {
				t.Fatal(err)
			}
		}
	}
	now := b.Index(log.end)
	for id := range int64(6) {
		old, l := ix.Lease(id), now.Lease(id)
		if changed := (old == nil) != (l == nil) || l != nil && old.Entry() != l.Entry(); changed && !slices.Contains(b.Leases(), id) {
			t.Fatalf("lease %d changed, but Builder.Leases omits it", id)
		}
	}
	return now
}

func randomLease(r *rand.Rand, m leaseModel, ix *Index) any {
	id := int64(1 + r.IntN(4))
	entry := int64(0)
	if l := m[id]; l != nil && r.IntN(3) > 0 {
		entry = l.entry
	} else if ix.End.Position > 0 && r.IntN(2) == 0 {
		entry = 1 + r.Int64N(ix.End.Position)
	}
	switch r.IntN(12) {
	case 0, 1, 2:
		return &pb.LeaseGrantRequest{ID: id, TTL: int64(10 + r.IntN(3))}
	case 3:
		return &pb.LeaseRevokeRequest{ID: id}
	case 4:
		return &Expire{ID: id, Entry: entry}
	case 5, 6:
		return &Renew{ID: id}
	case 7, 8:
		return &Checkpoint{Leases: []Remaining{{ID: id, Remaining: int64(r.IntN(4)), Entry: entry}}}
	}
	return &pb.PutRequest{Key: []byte{byte('a' + r.IntN(8))}, Lease: id * int64(r.IntN(2))}
}

// sequence evaluates requests one after the other and returns the index after all of them.
func sequence(t *testing.T, ix *Index, requests ...any) (*Index, []Result) {
	t.Helper()
	var all []Result
	for _, r := range requests {
		b, results := Evaluate(ix, Env{MinLeaseTTL: 1}, []any{r})
		end := ix.End
		end.Position += int64(len(b.Entries()))
		ix = b.Index(end)
		all = append(all, results...)
	}
	return ix, all
}

// An Expire request fails if the lease has changed after the log position Expire.Entry, even if the change is in the same batch.
func TestExpireRefusedAfterLeaseChanged(t *testing.T) {
	ix, _ := sequence(t, NewIndex(), &pb.LeaseGrantRequest{ID: 7, TTL: 60}, &pb.PutRequest{Key: []byte("k"), Lease: 7})
	seen := ix.Lease(7).Entry()
	expire := &Expire{ID: 7, Entry: seen}
	for name, before := range map[string][]any{
		"renewed":            {&Renew{ID: 7}},
		"recorded":           {&Checkpoint{Leases: []Remaining{{ID: 7, Remaining: 30}}}},
		"revoked":            {&pb.LeaseRevokeRequest{ID: 7}},
		"another one by now": {&pb.LeaseRevokeRequest{ID: 7}, &pb.LeaseGrantRequest{ID: 7, TTL: 60}},
		"expired":            {expire},
	} {
		b, results := Evaluate(ix, Env{MinLeaseTTL: 1}, append(slices.Clone(before), expire))
		if err := results[len(before)].Err; !errors.Is(err, ErrLeaseNotFound) {
			t.Errorf("%s: got %v, want ErrLeaseNotFound", name, err)
		}
		if after := b.Index(drivers.End{}); name != "revoked" && name != "expired" && after.Lease(7) == nil {
			t.Errorf("%s: the lease is gone", name)
		}
	}
	// Changing a lease's keys does not renew the lease.
	ix, _ = sequence(t, ix, &pb.PutRequest{Key: []byte("j"), Lease: 7}, &pb.DeleteRangeRequest{Key: []byte("k")})
	after, results := sequence(t, ix, expire)
	if results[0].Err != nil || after.Lease(7) != nil || after.Keys() != 0 || after.Rev != ix.Rev+1 {
		t.Errorf("Expire returned %v, revision %d after %d, %d keys; want the lease and its keys deleted in one revision", results[0].Err, after.Rev, ix.Rev, after.Keys())
	}
	if _, results := sequence(t, ix, &Expire{ID: 7}); results[0].Err == nil {
		t.Error("Expire without an Entry succeeded, want an error")
	}
}

// Leases can be renewed under NOSPACE and CORRUPT alarms. No lease expires under a CORRUPT alarm.
func TestRenewUnderAlarms(t *testing.T) {
	for _, alarm := range []pb.AlarmType{pb.AlarmType_NOSPACE, pb.AlarmType_CORRUPT} {
		ix, results := sequence(t, NewIndex(), &pb.LeaseGrantRequest{ID: 7, TTL: 60}, &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: 1, Alarm: alarm},
			&Renew{ID: 7}, &Expire{ID: 7, Entry: 3}, &Renew{ID: 7})
		if results[2].Err != nil || results[2].Response != int64(60) {
			t.Errorf("alarm %v: Renew returned %v, want TTL 60", alarm, results[2])
		}
		if corrupt := alarm == pb.AlarmType_CORRUPT; (ix.Lease(7) != nil) != corrupt || corrupt != errors.Is(results[3].Err, ErrCorrupt) {
			t.Errorf("alarm %v: Expire returned %v, want ErrCorrupt and a live lease under CORRUPT, and otherwise a revoked lease", alarm, results[3].Err)
		}
	}
}

// A renewal frees the lease's previous log entry, so each lease needs only one entry.
func TestRenewFreesTheOldEntry(t *testing.T) {
	ix, _ := sequence(t, NewIndex(), &pb.LeaseGrantRequest{ID: 7, TTL: 60}, &pb.LeaseGrantRequest{ID: 8, TTL: 60})
	for range 100 {
		ix, _ = sequence(t, ix, &Renew{ID: 7}, &Renew{ID: 8})
	}
	garbage := Positions(ix.Edit(false).TakeGarbage())
	if len(garbage) != 200 || slices.Contains(garbage, ix.Lease(7).Entry()) || slices.Contains(garbage, ix.Lease(8).Entry()) {
		t.Errorf("got %d garbage entries, want the 200 old ones", len(garbage))
	}
	if ix.Rev != 1 {
		t.Errorf("got revision %d, want 1", ix.Rev)
	}
}

func TestCheckpointSkipsAnotherGrantOfTheID(t *testing.T) {
	grant := &pb.LeaseGrantRequest{ID: 1, TTL: 60}
	s := storeAfter(t, grant)
	old := s.Lease(1).Grant
	s.must(t, &pb.LeaseRevokeRequest{ID: 1}, grant, &Checkpoint{Leases: []Remaining{{ID: 1, Remaining: 5, Grant: old}}})
	assert.Equal(t, s.Lease(1).Remaining, 0)
	s.must(t, &Checkpoint{Leases: []Remaining{{ID: 1, Remaining: 5, Grant: s.Lease(1).Grant}}})
	assert.Equal(t, s.Lease(1).Remaining, 5)
}

// A running member must agree with one that has loaded the scrubbed log.
func TestRevokedLeaseLeavesNoTrace(t *testing.T) {
	s := storeAfter(t, &pb.LeaseGrantRequest{ID: 1, TTL: 60}, &pb.LeaseRevokeRequest{ID: 1})
	running := s.Empty()
	assert.Equal(t, running, s.restarted(t).Empty())
}

package linear

import (
	"fmt"
	"hash/maphash"
	"maps"
	"slices"

	"github.com/keelson-io/keelson/test/conformance/history"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// lease describes a lease that exists or may exist.
type lease struct {
	// unsure is set if the grant had no answer and no request has used the lease yet.
	unsure bool
	// revoking is set if a revocation had no answer.
	revoking bool
}

// state is an immutable state of the etcd model.
type state struct {
	rev       int64
	keys      history.State
	before    *state // the state at the previous revision
	leases    map[int64]lease
	compacted int64
	perhaps   []int64 // revisions of unanswered compactions, ascending; never shrinks

	path uint64 // hash of all changes to keys
	rest uint64 // hash of leases and compactions
}

func initial() *state {
	return &state{rev: 1, keys: history.State{}, leases: map[int64]lease{}}
}

// equal compares hashes instead of contents, because porcupine calls it often.
func (s *state) equal(t *state) bool {
	return s == t || s.rev == t.rev && s.compacted == t.compacted && s.path == t.path && s.rest == t.rest
}

// past returns the keys at rev, which must not exceed s.rev.
func (s *state) past(rev int64) history.State {
	for s.rev > rev {
		s = s.before
	}
	return s.keys
}

// change returns the state at the next revision.
func (s *state) change(seed maphash.Seed, o history.Outcome) *state {
	next := *s
	next.rev, next.keys, next.before = s.rev+1, o.State, s
	var h maphash.Hash
	h.SetSeed(seed)
	maphash.WriteComparable(&h, s.path)
	for _, e := range o.Events {
		maphash.WriteComparable(&h, [2]int64{int64(e.Type), e.Kv.Lease})
		maphash.WriteComparable(&h, [2]string{string(e.Kv.Key), string(e.Kv.Value)})
	}
	next.path = h.Sum64()
	return &next
}

// withLease returns a state that equals s, except that leases[id] is *l. If l is nil, that lease is removed.
func (s *state) withLease(seed maphash.Seed, id int64, l *lease) *state {
	old, was := s.leases[id]
	if l == nil && !was || l != nil && was && old == *l {
		return s
	}
	next := *s
	next.leases = maps.Clone(s.leases)
	type entry struct {
		id int64
		lease
	}
	if was {
		next.rest ^= maphash.Comparable(seed, entry{id, old})
		delete(next.leases, id)
	}
	if l != nil {
		next.rest ^= maphash.Comparable(seed, entry{id, *l})
		next.leases[id] = *l
	}
	return &next
}

func (s *state) compactAt(rev int64) *state {
	next := *s
	next.compacted = rev
	return &next
}

// perhapsCompacted returns s with an unanswered compaction added.
func (s *state) perhapsCompacted(seed maphash.Seed, rev int64) *state {
	next := *s
	next.perhaps = append(slices.Clone(s.perhaps), rev)
	slices.Sort(next.perhaps)
	next.rest ^= maphash.Comparable(seed, [2]int64{rev, int64(len(next.perhaps))})
	return &next
}

// assumeLeases returns s, updated with the fact that all the given leases exist. It returns nil if that is impossible in s.
func (s *state) assumeLeases(seed maphash.Seed, leases []int64) *state {
	for _, id := range leases {
		if id == 0 {
			continue
		}
		l, ok := s.leases[id]
		if !ok {
			return nil
		}
		if l.unsure {
			l.unsure = false
			s = s.withLease(seed, id, &l)
		}
	}
	return s
}

// assumeLeaseMissing returns s, updated with the fact that at least one of the given leases does not exist.
// It returns nil if that is impossible in s.
func (s *state) assumeLeaseMissing(seed maphash.Seed, leases []int64) *state {
	for _, id := range leases {
		if l, ok := s.leases[id]; id != 0 && (!ok || l.unsure) {
			return s
		}
	}
	for _, id := range leases {
		// An unanswered revocation may have removed the lease. Assume this only for a lease without keys.
		// Revoking a lease with keys would have created a revision.
		if l := s.leases[id]; l.revoking && !s.keys.Holds(id) {
			return s.withLease(seed, id, nil)
		}
	}
	return nil
}

// assumeCompacted returns s, updated with the fact that the compact revision is above rev. If the last argument is true,
// the compact revision may also equal rev. The result is nil if the fact is impossible in s.
func (s *state) assumeCompacted(rev int64, including bool) *state {
	gone := func(compacted int64) bool { return rev < compacted || including && rev == compacted }
	if gone(s.compacted) {
		return s
	}
	for _, compacted := range s.perhaps {
		if gone(compacted) && compacted > s.compacted && compacted <= s.rev {
			return s.compactAt(compacted)
		}
	}
	return nil
}

// canRead reports whether all the revisions are readable. Zero means the current revision.
func (s *state) canRead(revs []int64) bool {
	return !slices.ContainsFunc(revs, func(rev int64) bool { return rev != 0 && (rev < s.compacted || rev > s.rev) })
}

// requirements returns the leases that must exist and the revisions that must be readable for the request to succeed in s.
func (s *state) requirements(request any) (leases, revs []int64) {
	switch r := request.(type) {
	case *pb.TxnRequest:
		ops, _ := s.keys.Branch(r)
		return history.LeasesOfBranch(ops), history.PastOfBranch(ops)
	case *pb.RangeRequest:
		return nil, []int64{r.Revision}
	case *pb.PutRequest:
		return []int64{r.Lease}, nil
	case *pb.LeaseRevokeRequest:
		return []int64{r.ID}, nil
	}
	return nil, nil
}

// String formats the state for failure messages.
func (s *state) String() string {
	var keys []string
	for _, kv := range s.keys {
		keys = append(keys, describeKV(kv))
	}
	slices.Sort(keys)
	return fmt.Sprintf("revision %d, compacted %d, %v, leases %v", s.rev, s.compacted, keys, s.leases)
}

func describeKV(kv *mvccpb.KeyValue) string {
	return fmt.Sprintf("%s=%s(create %d, mod %d, version %d, lease %x)", kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
}

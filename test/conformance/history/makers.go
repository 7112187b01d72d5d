package history

import (
	"cmp"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// makers finds out which request created each revision. It is needed only for the revisions that no answered write explains.
// A revision may fit several requests, and a request may fit several revisions.
// This is a bipartite matching problem, solved with augmenting paths.
type makers struct {
	candidates []*Op
	could      map[int64][]int // for each revision, the indexes of the candidates that fit
	made       map[int]int64   // for each candidate, its assigned revision
}

// unanswered checks the revisions that no answered write explains. Each must come from an unanswered request or a lease revocation.
func (c *checker) unanswered() {
	m := &makers{could: map[int64][]int{}, made: map[int]int64{}}
	for _, op := range c.ops {
		_, revoke := op.Request.(*pb.LeaseRevokeRequest)
		if op.Unknown || revoke && op.Err == nil {
			m.candidates = append(m.candidates, op)
		}
	}
	slices.SortStableFunc(m.candidates, func(a, b *Op) int { return cmp.Compare(a.End, b.End) })
	known := c.knownRevisions()
	for rev := int64(2); rev <= c.model.Last(); rev++ {
		if c.by[rev] != nil {
			continue
		}
		for i, op := range m.candidates {
			if known.allow(op, rev) && c.couldMake(op, rev) {
				m.could[rev] = append(m.could[rev], i)
			}
		}
		if !m.assign(rev, map[int]bool{}) {
			c.fail("nobody asked for revision %d: %v", rev, c.model.events[rev])
		}
	}
	for i, rev := range m.made {
		c.by[rev] = m.candidates[i]
	}
}

// assign finds a candidate request for rev, and reports whether it succeeded.
// It may take a candidate away from another revision, if that revision can get a different candidate.
func (m *makers) assign(rev int64, tried map[int]bool) bool {
	for _, i := range m.could[rev] {
		if tried[i] {
			continue
		}
		tried[i] = true
		if other, taken := m.made[i]; !taken || m.assign(other, tried) {
			m.made[i] = rev
			return true
		}
	}
	return false
}

func (c *checker) couldMake(op *Op, rev int64) bool {
	_, events := c.model.execute(op.Request, rev-1, rev)
	if len(events) == 0 || !SameEvents(events, c.model.events[rev]) {
		return false
	}
	h := op.header()
	return h == nil || h.Revision >= rev
}

// known holds lower and upper bounds for the store's revision over time. The bounds come from the answered requests.
type known struct{ begins, ends []moment }

// knownRevisions computes bounds for the store's revision, sorted by time. At time T:
//
//   - The lower bound (known.ends) is the highest revision in any answer received by T.
//   - The upper bound (known.begins) is the lowest revision in the answer to any request that began at T or later.
//     It ignores serializable reads, because they may return older data.
func (c *checker) knownRevisions() *known {
	k := &known{}
	for _, op := range c.ops {
		h := op.header()
		if h == nil {
			continue
		}
		k.ends = append(k.ends, moment{op.End, h.Revision, op})
		if !op.Serializable() {
			k.begins = append(k.begins, moment{op.Begin, h.Revision, op})
		}
	}
	slices.SortFunc(k.begins, byTime)
	slices.SortFunc(k.ends, byTime)
	for i := 1; i < len(k.ends); i++ {
		k.ends[i].rev = max(k.ends[i].rev, k.ends[i-1].rev)
	}
	for i := len(k.begins) - 2; i >= 0; i-- {
		k.begins[i].rev = min(k.begins[i].rev, k.begins[i+1].rev)
	}
	return k
}

// allow reports whether op could have created rev, judging by the answers to the requests before and after op.
func (k *known) allow(op *Op, rev int64) bool {
	before, _ := slices.BinarySearchFunc(k.ends, op.Begin, moment.compare)
	if before > 0 && k.ends[before-1].rev >= rev {
		return false
	}
	after, found := slices.BinarySearchFunc(k.begins, op.End, moment.compare)
	for found && after < len(k.begins) && k.begins[after].at == op.End {
		after++
	}
	return after == len(k.begins) || k.begins[after].rev >= rev
}

// moment is the start or the end of a request, with a revision.
type moment struct {
	at  time.Duration
	rev int64
	op  *Op
}

func (m moment) compare(at time.Duration) int { return cmp.Compare(m.at, at) }

func byTime(a, b moment) int { return cmp.Compare(a.at, b.at) }

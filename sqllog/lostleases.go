package sqllog

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// kube-apiserver reuses one lease for a minute of events, and does not replace it when it is gone. A crash that loses the relaxed grant
// would make all events fail for that time. So the put of an event grants such a lease again.

// Only the client remembers a lost lease. So the IDs that a relaxed store chooses carry the TTL:
//
//	| version: 4 bits | TTL in seconds: 20 bits | random: 40 bits |
const (
	leaseIDVersion      = 1
	ttlBits, randomBits = 20, 40
	maxTTLInID          = 1<<ttlBits - 1 // twelve days
)

// regrantFor is how long after a start lost leases come back. kube-apiserver reuses a lease for one minute by default.
const regrantFor = 10 * time.Minute

// newLeaseID returns an ID that is not in use.
func (s *Store) newLeaseID(ttl int64) int64 {
	for {
		id := rand.Int64()
		if s.buffer != nil {
			id = (leaseIDVersion<<ttlBits|min(max(ttl, 0), maxTTLInID))<<randomBits | rand.Int64N(1<<randomBits)
		}
		if id != 0 && s.Index().Lease(id) == nil {
			return id
		}
	}
}

// ttlInID returns 0 for an ID of another form.
func ttlInID(id int64) int64 {
	if id>>(ttlBits+randomBits) != leaseIDVersion {
		return 0
	}
	return id >> randomBits & maxTTLInID
}

// lostLeases tells the leases that an earlier run may have lost from those that have ended in this run.
type lostLeases struct {
	start time.Time
	ended sync.Map // the keys are IDs
}

// noteEnded must be called before the index is published.
func (l *lostLeases) noteEnded(ix *mvcc.Index, changed []int64) {
	for _, id := range changed {
		if time.Since(l.start) >= regrantFor {
			l.ended.Clear()
			return
		}
		if ix.Lease(id) == nil {
			l.ended.Store(id, nil)
		}
	}
}

func (l *lostLeases) mayInclude(id int64) bool {
	_, ended := l.ended.Load(id)
	return !ended && time.Since(l.start) < min(regrantFor, time.Duration(ttlInID(id))*time.Second)
}

// regrant grants the lease of a request that puts one event. It returns mvcc.ErrLeaseNotFound for any other request, and for a lease
// that cannot have been lost.
func (s *Store) regrant(ctx context.Context, request any) error {
	writes := appendWrites(nil, request)
	if len(writes) != 1 || resourceClass(s.Index(), writes[0].key) != relaxedKey || !s.lostLeases.mayInclude(writes[0].lease) {
		return mvcc.ErrLeaseNotFound
	}
	id := writes[0].lease
	if _, err := s.submit(ctx, &pb.LeaseGrantRequest{ID: id, TTL: ttlInID(id)}, 0); !errors.Is(err, mvcc.ErrLeaseExists) {
		return err
	}
	return nil // another event was first
}

package sqllog

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// TestExpiryOfAnEarlierTerm: an expiry that is retried in a later term is refused, because the lease may have been renewed.
func TestExpiryOfAnEarlierTerm(t *testing.T) {
	var term atomic.Uint64
	term.Store(5)
	s := start(t, memory.NewDatabase(), func(o *Options) { o.Term = term.Load })
	s.must(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
	entry := s.Index().Lease(1).Entry()
	s.log.Inject(memory.OpAppend, memory.Fault{Err: drivers.ErrUncertain, Before: func() { term.Store(7) }})
	if _, err := s.do(&mvcc.Expire{ID: 1, Entry: entry, Term: 5}); !errors.Is(err, mvcc.ErrLeaseNotFound) || s.Index().Lease(1) == nil {
		t.Errorf("got %v and lease %v, want ErrLeaseNotFound and a live lease", err, s.Index().Lease(1))
	}
	s.must(&mvcc.Expire{ID: 1, Entry: entry, Term: 7})
}

// TestBatchCarriesItsTerm: a batch carries the Raft term in which it was evaluated. So the log can refuse the
// batch if the term has changed.
func TestBatchCarriesItsTerm(t *testing.T) {
	var term atomic.Uint64
	term.Store(5)
	var refused atomic.Int64
	s := start(t, memory.NewDatabase(), func(o *Options) {
		o.Term = term.Load
		o.Log = termLog{o.Log, &term, &refused}
	})
	s.must(&pb.LeaseGrantRequest{ID: 1, TTL: 10})
	entry := s.Index().Lease(1).Entry()
	evaluated := sync.OnceFunc(func() { term.Store(7) })
	s.opts.Now = func() time.Time { evaluated(); return time.Now() }
	if _, err := s.do(&mvcc.Expire{ID: 1, Entry: entry, Term: 5}); !errors.Is(err, drivers.ErrNotLeader) || s.Index().Lease(1) == nil {
		t.Errorf("got %v and lease %v, want ErrNotLeader and a live lease", err, s.Index().Lease(1))
	}
	s.must(&mvcc.Expire{ID: 1, Entry: entry, Term: 7})
	if refused.Load() != 1 {
		t.Errorf("%d batches were refused", refused.Load())
	}
}

// termLog is a log that accepts only batches of the current term.
type termLog struct {
	drivers.Log
	term    *atomic.Uint64
	refused *atomic.Int64
}

func (l termLog) Append(ctx context.Context, after drivers.End, batch *drivers.Batch) error {
	if batch.Term != l.term.Load() {
		l.refused.Add(1)
		return drivers.ErrNotLeader
	}
	return l.Log.Append(ctx, after, batch)
}

package migrate

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/etcdclient"
)

const (
	// renewTick is how often to look for leases that need a renewal. It must be less than a third of the shortest possible TTL (1 s).
	renewTick = 100 * time.Millisecond
	// renewBatch is the number of keep-alives sent before the answers are read. It is small, so that neither side blocks.
	renewBatch = 100
)

// leaseKeeper renews the leases of a running target, because a migration may take longer than the leases' TTLs. The keeper owns the
// connection and one goroutine until stop is called.
type leaseKeeper struct {
	conn   *etcdclient.Conn
	cancel context.CancelFunc
	group  errgroup.Group
	stream pb.Lease_LeaseKeepAliveClient // nil if no stream is open; used only by the goroutine
	ended  error                         // names the first lease that ended; used only by the goroutine

	mu     sync.Mutex
	leases map[int64]keptLease
}

type keptLease struct {
	ttl int64
	due time.Time
}

func keepAlive(ctx context.Context, conn *etcdclient.Conn) *leaseKeeper {
	k := &leaseKeeper{conn: conn, leases: map[int64]keptLease{}}
	ctx, k.cancel = context.WithCancel(ctx)
	k.group.Go(func() error { return k.run(ctx) })
	return k
}

// stop closes the stream and the connection. It returns an error if the last renewal failed, or if any lease has ended.
// The error names the first lease that ended. Callers use the error only to explain a failed migration.
func (k *leaseKeeper) stop() error {
	k.cancel()
	return errors.Join(k.group.Wait(), k.conn.Close())
}

// add keeps a lease alive from now on.
func (k *leaseKeeper) add(id, ttl int64) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.leases[id] = keptLease{ttl: ttl} // renew at once: an existing lease may be about to expire
}

func (k *leaseKeeper) run(ctx context.Context) error {
	ticker := time.NewTicker(renewTick)
	defer ticker.Stop()
	var failed error
	for {
		select {
		case <-ctx.Done():
			return errors.Join(k.ended, failed)
		case <-ticker.C:
		}
		if err := k.renew(ctx); ctx.Err() == nil {
			failed = err // keep only the result of the latest renewal
		}
	}
}

// due returns the leases that need a renewal now.
func (k *leaseKeeper) due() (ids []int64) {
	k.mu.Lock()
	defer k.mu.Unlock()
	now := time.Now()
	for id, l := range k.leases {
		if !l.due.After(now) {
			ids = append(ids, id)
		}
	}
	return ids
}

func (k *leaseKeeper) renew(ctx context.Context) (err error) {
	for ids := range slices.Chunk(k.due(), renewBatch) {
		if k.stream == nil {
			k.stream, err = pb.NewLeaseClient(k.conn).LeaseKeepAlive(ctx)
		}
		if err == nil {
			err = k.exchange(ids)
		}
		if err != nil {
			k.stream = nil // an error ends the stream
			return fmt.Errorf("keep leases alive: %w", err)
		}
	}
	return nil
}

// exchange sends a keep-alive for each lease and reads the answers.
func (k *leaseKeeper) exchange(ids []int64) error {
	sent := time.Now()
	for _, id := range ids {
		err := k.stream.Send(&pb.LeaseKeepAliveRequest{ID: id})
		if errors.Is(err, io.EOF) {
			break // Recv returns the real error
		}
		if err != nil {
			return err
		}
	}
	for range ids {
		resp, err := k.stream.Recv()
		if err != nil {
			return err
		}
		k.renewed(resp, sent)
	}
	return nil
}

func (k *leaseKeeper) renewed(resp *pb.LeaseKeepAliveResponse, at time.Time) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if l := k.leases[resp.ID]; resp.TTL > 0 {
		l.due = at.Add(time.Duration(l.ttl) * time.Second / 3)
		k.leases[resp.ID] = l
		return
	}
	delete(k.leases, resp.ID)
	if k.ended == nil {
		k.ended = fmt.Errorf("lease %x expired or was revoked before it could be renewed", resp.ID)
	}
}

package selfmanaged

import (
	"context"
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// superseded returns nil if the server says that it keeps another history.
func superseded(ctx context.Context, s *server) error {
	metrics, err := s.get(ctx, "/metrics")
	if err == nil && !strings.Contains(metrics, "\nkeelson_condition{name=\"superseded\"} 1\n") {
		err = fmt.Errorf("%s is not superseded", s)
	}
	return err
}

// recoverFirst kills all servers but the first, once that has all writes, and recovers it. The load goes on.
func (d *drill) recoverFirst() {
	a := d.servers[0]
	d.start()
	d.settle(len(d.servers))
	d.stopLoad()
	d.settle(len(d.servers))
	for _, s := range d.others(a) {
		s.leave()
	}
	d.stopLoad = d.repeat(d.load)
	d.until("the recovery", func() error { return d.recoverAlone(a) })
	d.until("a write after the recovery", func() error { return d.each(d.servers[:1], d.put) })
}

// TestOldSideReturns starts the lost majority together, after a recovery. The ledger notices if it serves a single request.
func TestOldSideReturns(t *testing.T) {
	t.Parallel()
	d := newDrill(t, newRand(t), 3, 3)
	d.recoverFirst()
	d.start()
	d.settle(3)
}

// TestPartitionHealsAfterRecovery lets the old side write behind a partition. That write bypasses the ledger, which allows no such thing.
func TestPartitionHealsAfterRecovery(t *testing.T) {
	t.Parallel()
	d := newDrill(t, newRand(t), 3, 3)
	d.recoverFirst()
	d.stopLoad()
	a, old := d.servers[0], d.servers[1:]
	heal := isolate(d, a)
	d.start()
	d.until("a write on the old side", func() error {
		return d.each(old, func(ctx context.Context, s *server) error {
			_, err := pb.NewKVClient(s.conn).Put(ctx, &pb.PutRequest{Key: []byte("old")})
			return err
		})
	})
	heal()
	d.until("the old side to stop serving", func() error { return d.each(old, superseded) })
	d.stopLoad = d.repeat(d.load)
	for _, s := range old {
		// The command is refused during an election, which may follow when the first server joins.
		d.until("the loss to be accepted", func() error { return d.command(d.ctx, "member", "accept", "--data-dir="+s.dir) })
	}
	d.settle(3)
}

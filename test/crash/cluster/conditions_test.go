package cluster

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

const (
	pollInterval = 50 * time.Millisecond
	// attemptTimeout limits each attempt of a retried operation.
	attemptTimeout = 10 * time.Second
)

// until calls the given function repeatedly until it returns nil.
// On a timeout, the returned error includes the end of every member's log.
func (d *drill) until(what string, holds func(ctx context.Context) error) error {
	all, cancel := context.WithTimeout(d.t.Context(), waitTimeout)
	defer cancel()
	for {
		ctx, cancel := context.WithTimeout(all, attemptTimeout)
		err := holds(ctx)
		cancel()
		if err == nil {
			return nil
		}
		select {
		case <-all.Done():
			return fmt.Errorf("timed out waiting for %s: %w\n%s", what, err, d.tails())
		case <-time.After(pollInterval):
		}
	}
}

func (d *drill) tails() string {
	var text string
	for _, m := range d.members {
		text += fmt.Sprintf("--- %s (to run: %v), the end of its log:\n%s\n", m.Name, m.up, m.LogTail())
	}
	return text
}

// serve waits until each of the members has acknowledged a write.
func (d *drill) serve(members ...int) error {
	return d.each(members, func(n int) error {
		return d.until(fmt.Sprintf("a write by member %d", n), func(ctx context.Context) error {
			return d.send(ctx, n, d.value("k0"))
		})
	})
}

// settle reads all keys from each running member. Then it waits until the watchers have caught up with those reads.
func (d *drill) settle() error {
	var mu sync.Mutex
	var rev int64
	err := d.each(d.up(), func(n int) error {
		return d.until(fmt.Sprintf("a read by member %d", n), func(ctx context.Context) error {
			op := d.once(ctx, n, everything())
			if op == nil || op.Err != nil {
				return fmt.Errorf("no answer: %v", op)
			}
			mu.Lock()
			defer mu.Unlock()
			rev = max(rev, op.Revision())
			return nil
		})
	})
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(d.t.Context(), waitTimeout)
	defer cancel()
	var errs []error
	for i, v := range d.views {
		// Skip the watchers of members that are down. d.views has two watchers per member, then one watcher that switches between members.
		if n := i / 2; n >= len(d.members) || d.members[n].up {
			errs = append(errs, v.Await(ctx, rev))
		}
	}
	if err := errors.Join(errs...); err != nil {
		return fmt.Errorf("%w\n%s", err, d.tails())
	}
	return nil
}

func everything() *pb.RangeRequest {
	return &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}
}

// send sends one request to member n and records it in the history.
func (d *drill) send(ctx context.Context, n int, request proto.Message) error {
	op := d.once(ctx, n, request)
	if op == nil {
		return errors.New("no connection")
	}
	return op.Err
}

// each calls f concurrently for each of the members.
func (d *drill) each(members []int, f func(n int) error) error {
	var all sync.WaitGroup
	errs := make([]error, len(members))
	for i, n := range members {
		all.Go(func() { errs[i] = f(n) })
	}
	all.Wait()
	return errors.Join(errs...)
}

// awaitProgress waits until a watcher on each of the members has seen progressRevisions more revisions.
func (d *drill) awaitProgress(members ...int) error {
	return d.each(members, func(n int) error {
		ctx, cancel := context.WithTimeout(d.t.Context(), waitTimeout)
		defer cancel()
		v := d.views[2*n]
		if err := v.Await(ctx, v.Reached()+progressRevisions); err != nil {
			return fmt.Errorf("the load makes no progress: %w\n%s", err, d.tails())
		}
		return nil
	})
}

func (d *drill) status(ctx context.Context, n int) (*pb.StatusResponse, error) {
	s, err := pb.NewMaintenanceClient(d.conn(n)).Status(ctx, &pb.StatusRequest{})
	if err != nil {
		return nil, fmt.Errorf("status of member %d: %w", n, err)
	}
	return s, nil
}

// leader waits until the given members agree that one of them is the leader, and returns the leader's index.
func (d *drill) leader(among ...int) (int, error) {
	leader := -1
	err := d.until(fmt.Sprintf("a leader of %v", among), func(ctx context.Context) error {
		var ids, leaders []uint64
		for _, n := range among {
			s, err := d.status(ctx, n)
			if err != nil {
				return err
			}
			ids, leaders = append(ids, s.Header.MemberId), append(leaders, s.Leader)
		}
		leader = -1
		for i, id := range ids {
			if leaders[i] != leaders[0] {
				return fmt.Errorf("members %v have leaders %x", among, leaders)
			}
			if id == leaders[0] {
				leader = among[i]
			}
		}
		if leader < 0 {
			return fmt.Errorf("members %v (%x) have the leader %x", among, ids, leaders[0])
		}
		return nil
	})
	return leader, err
}

// awaitProgressWithout waits until the running members have a leader and accept writes. It ignores the excluded members.
func (d *drill) awaitProgressWithout(excluded ...int) error {
	rest := d.others(excluded...)
	if _, err := d.leader(rest...); err != nil {
		return err
	}
	if err := d.serve(rest...); err != nil {
		return err
	}
	return d.awaitProgress(rest...)
}

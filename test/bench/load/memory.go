package load

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/bench/server"
)

const (
	// settleTime is how long a server stays idle before its memory is measured.
	settleTime    = 3 * time.Second
	memoryUpdates = 1_000_000
	memoryClients = 100
)

// memory creates listKeys keys and reads the resident memory.
func memory(ctx context.Context, r *Run) (Figures, error) {
	n, err := r.fresh(ctx, everywhere)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	if _, err := r.fill(ctx, n, r.keys()); err != nil {
		return nil, err
	}
	rss, err := n.settledRSS(ctx, r.time(settleTime))
	if err != nil {
		return nil, err
	}
	return Figures{"memory.10k": rss.largest, "memory.10k-anonymous": rss.anonymous}, nil
}

// lifecycle measures the server's memory twice. First it creates the keys and measures the resident memory. Then it lists, updates and
// deletes the keys, and measures the anonymous memory (resident memory without mapped files). Run.keys gives the number of keys.
func lifecycle(ctx context.Context, r *Run) (Figures, error) {
	n, err := r.fresh(ctx, everywhere)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	u := newUpdates(r.Values, r.keys(), memoryClients)
	if err := u.createAll(ctx, r, n); err != nil {
		return nil, err
	}
	created, err := n.settledRSS(ctx, r.time(settleTime))
	if err != nil {
		return nil, err
	}
	l := &lister{total: r.keys(), prefix: u.keys.prefix(), end: clientv3.GetPrefixRangeEnd(u.keys.prefix())}
	if _, err := r.drive(ctx, n, plan{clients: 1, ops: 1}, l.paged); err != nil {
		return nil, err
	}
	if _, err := r.drive(ctx, n, u.eachOnce(), u.update); err != nil {
		return nil, err
	}
	if _, err := u.deleteAll(ctx, r, n); err != nil {
		return nil, err
	}
	deleted, err := n.settledRSS(ctx, r.time(settleTime))
	if err != nil {
		return nil, err
	}
	return Figures{"lifecycle.created": created.largest, "lifecycle.anonymous": created.anonymous, "lifecycle.deleted": deleted.anonymous}, nil
}

// memoryOfMembers measures the members' resident memory twice: after creating the keys, and after many updates without a compaction.
// The keys are verified last, because reading them would affect the measurement.
func memoryOfMembers(ctx context.Context, r *Run) (Figures, error) {
	n, err := r.fresh(ctx, atLeader)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	u := newUpdates(r.Values, r.keys(), memoryClients)
	if err := u.createAll(ctx, r, n); err != nil {
		return nil, err
	}
	few, err := n.settledRSS(ctx, r.time(settleTime))
	if err != nil {
		return nil, err
	}
	p := plan{clients: memoryClients, ops: r.number(memoryUpdates/memoryClients, 10)}
	if _, err := r.drive(ctx, n, p, u.update); err != nil {
		return nil, fmt.Errorf("update %d times: %w", p.clients*p.ops, err)
	}
	many, err := n.settledRSS(ctx, r.time(settleTime))
	if err != nil {
		return nil, err
	}
	return Figures{
		"memory.10k-largest": few.largest, "memory.10k-mean": few.mean, "memory.10k-anonymous": few.anonymous,
		"memory.1m-largest": many.largest, "memory.1m-mean": many.mean, "memory.1m-anonymous": many.anonymous,
	}, u.verify(ctx, n)
}

// resident summarizes the servers' resident memory, in bytes.
type resident struct {
	largest, mean float64
	anonymous     float64 // the anonymous part of the largest
}

// settledRSS lets the servers idle for the given time, and then reads their resident memory.
func (n *node) settledRSS(ctx context.Context, settle time.Duration) (resident, error) {
	if err := n.rest(ctx, settle); err != nil {
		return resident{}, err
	}
	var all resident
	for _, p := range n.procs {
		rss, err := server.ReadRSS(p.Pid())
		if err != nil {
			return resident{}, err
		}
		anonymous, err := server.ReadAnonymous(p.Pid())
		if err != nil {
			return resident{}, err
		}
		if float64(rss) > all.largest {
			all.largest, all.anonymous = float64(rss), float64(anonymous)
		}
		all.mean += float64(rss) / float64(len(n.procs))
	}
	return all, nil
}

// rest waits for d. It returns an error if a server has exited.
func (n *node) rest(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return fmt.Errorf("leave the servers alone: %w", ctx.Err())
	case <-time.After(d):
	}
	for _, p := range n.procs {
		select {
		case <-p.Exited():
			return server.ErrExited
		default:
		}
	}
	return nil
}

package load

import (
	"context"
	"fmt"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/test/bench/stats"
)

// plan limits the clients' work by time and by number of operations. A client stops at the first limit it reaches. 0 means no limit.
type plan struct {
	clients int
	warm    time.Duration // operations that end during the warm-up are not counted
	measure time.Duration
	ops     int // per client
	rate    int // requests a second, only for driveOpen; 0: arrivalRate
}

// worker is one client. It starts its next operation as soon as the previous one has ended.
type worker struct {
	id     int
	client *clientv3.Client
	at     int   // the server's index
	done   int   // operations answered
	last   int64 // revision of its last write

	sum  uint64 // checksum of the worker's writes: the sum of mix(index, revision) over all of them
	hist stats.Histogram
	late time.Duration // the duration of the operation that ended after the measurement
}

// wrote records an acknowledged write. Its revision must be higher than that of the client's previous write, because a client sends
// only one write at a time.
func (w *worker) wrote(index int, revision int64) error {
	if revision <= w.last {
		return fmt.Errorf("%w: a write at revision %d after one at %d", ErrWrong, revision, w.last)
	}
	w.last = revision
	w.sum += mix(index, revision)
	return nil
}

// outcome is the combined result of all workers.
type outcome struct {
	done    int           // all answered operations, including those outside the measurement
	least   int           // number of operations that the slowest client completed
	sum     uint64        // the sum of the workers' checksums
	counted int           // operations that ended during the measurement
	elapsed time.Duration // length of the measurement
	hist    stats.Histogram
	servers []int // for each server, the operations that ended during the measurement
}

func (o *outcome) rate() float64 { return float64(o.counted) / o.elapsed.Seconds() }

func (o *outcome) p99() float64 { return o.hist.Quantile(0.99).Seconds() }

// leastShare returns the fraction of the measured operations that the slowest server handled.
func (o *outcome) leastShare() float64 { return float64(slices.Min(o.servers)) / float64(o.counted) }

// drive runs op on p.clients workers until the plan ends or a worker fails. A change of leader is also an error.
func (r *Run) drive(ctx context.Context, n *node, p plan, op func(context.Context, *worker) error) (*outcome, error) {
	if r.Ops > 0 && p.ops == 0 {
		p = plan{clients: p.clients, ops: r.Ops}
	}
	workers := make([]*worker, p.clients)
	for i := range workers {
		c := n.conn(i)
		workers[i] = &worker{id: i, client: c.Client, at: c.at}
	}
	from := time.Now().Add(p.warm)
	to := from.Add(p.measure)
	if p.measure == 0 {
		to = from.Add(time.Hour)
	}
	group, gctx := errgroup.WithContext(ctx)
	for _, w := range workers {
		group.Go(func() error { return w.loop(gctx, p.ops, window{from, to}, op) })
	}
	if err := n.checkLeader(ctx, group.Wait()); err != nil {
		return nil, err
	}
	out := &outcome{elapsed: p.measure, least: workers[0].done, servers: make([]int, len(n.procs))}
	if out.elapsed == 0 {
		out.elapsed = time.Since(from)
	}
	for _, w := range workers {
		out.done += w.done
		out.least = min(out.least, w.done)
		out.sum += w.sum
		out.hist.Merge(&w.hist)
		out.servers[w.at] += int(w.hist.Count())
	}
	if out.hist.Count() == 0 {
		out.countLate(workers)
	}
	out.counted = int(out.hist.Count())
	return out, nil
}

// countLate measures a server whose operations all outlast the measurement, by one operation of each worker.
func (o *outcome) countLate(workers []*worker) {
	var sum time.Duration
	for _, w := range workers {
		sum += w.late
		o.hist.Record(w.late)
		o.servers[w.at]++
	}
	o.elapsed = sum / time.Duration(len(workers))
}

// window is the measured period. An operation counts if it ends in this period.
type window struct{ from, to time.Time }

func (w *worker) loop(ctx context.Context, ops int, in window, op func(context.Context, *worker) error) error {
	begin := time.Now()
	for ops == 0 || w.done < ops {
		if err := op(ctx, w); err != nil {
			return fmt.Errorf("operation %d of client %d: %w", w.done, w.id, err)
		}
		w.done++
		end := time.Now()
		if end.After(in.to) {
			w.late = end.Sub(begin)
			return nil
		}
		if !end.Before(in.from) {
			w.hist.Record(end.Sub(begin))
		}
		begin = end
	}
	return nil
}

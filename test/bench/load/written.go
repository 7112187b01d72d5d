package load

import (
	"context"
	"path/filepath"
	"time"

	"github.com/keelson-io/keelson/test/bench/server"
)

const (
	startSettle = 500 * time.Millisecond // time for a new server to prepare its files in the background
	writtenPuts = 50_000
	writtenIdle = 6 * time.Second // idle time before the data directory is measured
	slowPuts    = 300
	slowPeriod  = time.Second / 20
	slowSmall   = 300 // the size of a small value in bytes
)

// metered is a freshly started server whose disk writes are counted. The count includes the shutdown, because a server may defer
// writes beyond the end of the load. A clean shutdown completes those writes.
type metered struct {
	*node
	begin server.IO
}

// meter starts a server in the named subdirectory of r.Dir. It makes one put, so that the server creates its files.
// Disk writes are counted only after that put.
func (r *Run) meter(ctx context.Context, name string) (*metered, error) {
	own := *r
	own.Dir = filepath.Join(r.Dir, name)
	n, err := own.fresh(ctx, everywhere)
	if err != nil {
		return nil, err
	}
	m := &metered{node: n}
	if _, err = n.conns[0].Put(ctx, "/bench/first", "x"); err == nil {
		err = n.rest(ctx, r.time(startSettle))
	}
	if err == nil {
		m.begin, err = n.ioCounters()
	}
	if err != nil {
		_, _ = n.stop(ctx)
		return nil, err
	}
	return m, nil
}

// finish stops the server and returns the bytes that it has written to disk since m.begin.
func (m *metered) finish(ctx context.Context) (float64, error) {
	end, err := m.stop(ctx)
	return float64(end.WriteBytes - m.begin.WriteBytes), err
}

// writtenByOne measures how many bytes the server writes to disk per put, with a single client.
func writtenByOne(ctx context.Context, r *Run) (Figures, error) {
	m, err := r.meter(ctx, "put")
	if err != nil {
		return nil, err
	}
	defer m.stop(ctx)
	done, err := r.diskWrites(ctx, m.node, diskWrites{op: (*writes).put}, plan{clients: 1, ops: r.number(diskPutsOne, 100)})
	if err != nil {
		return nil, err
	}
	written, err := m.finish(ctx)
	return Figures{"written-1.put": written / float64(done)}, err
}

// writtenByMany measures how many bytes the server writes to disk per put, with 100 clients. It also measures how much disk space the
// idle server uses afterwards.
func writtenByMany(ctx context.Context, r *Run) (Figures, error) {
	const clients = 100
	m, err := r.meter(ctx, "put")
	if err != nil {
		return nil, err
	}
	defer m.stop(ctx)
	done, err := r.diskWrites(ctx, m.node, diskWrites{op: (*writes).put}, plan{clients: clients, ops: r.number(writtenPuts/clients, 10)})
	if err != nil {
		return nil, err
	}
	if err := m.rest(ctx, r.time(writtenIdle)); err != nil {
		return nil, err
	}
	used, err := server.DiskUsed(m.opts[0].Dir)
	if err != nil {
		return nil, err
	}
	written, err := m.finish(ctx)
	return Figures{"written-100.put": written / float64(done), "written-100.used": float64(used)}, err
}

// trickle is a server under a light load of 20 puts a second.
type trickle struct {
	*metered
	name   string // the measure's ID
	writes writes
	worker worker
}

// writtenSlowly measures the bytes written to disk and the processor time per put, at 20 puts a second. It tests two value sizes, each
// on its own server. The puts alternate between the servers, which halves the duration of the load.
//
// The byte count includes the shutdown, so that it covers deferred writes. But every shutdown also writes a fixed number of bytes, which
// would distort the result for so few puts. So the load first starts and stops an unused server to measure that number, and subtracts it.
// The figures whose IDs end in "-running" are taken before the shutdown, so they leave out deferred writes.
func writtenSlowly(ctx context.Context, r *Run) (Figures, error) {
	unused, err := r.meter(ctx, "unused")
	if err != nil {
		return nil, err
	}
	stopCost, err := unused.finish(ctx)
	if err != nil {
		return nil, err
	}
	trickles := []*trickle{
		{name: "written-slow.put", writes: writes{keys: pods, size: valueSize, clients: 1}},
		{name: "written-slow.small", writes: writes{keys: pods, size: slowSmall, clients: 1}},
	}
	for _, t := range trickles {
		if t.metered, err = r.meter(ctx, t.name); err != nil {
			return nil, err
		}
		defer t.stop(ctx)
		t.worker.client = t.conn(0).Client
	}
	puts := r.number(slowPuts, 5)
	profiled := r.profile(ctx, trickles[0].node, plan{measure: time.Duration(puts) * slowPeriod})
	cpu, err := r.putInTurn(ctx, trickles, puts)
	if err := firstError(err, profiled()); err != nil {
		return nil, err
	}
	figures := Figures{"written-slow.cpu": cpu.Seconds() / float64(puts)}
	for _, t := range trickles {
		running, err := t.ioCounters()
		if err != nil {
			return nil, err
		}
		if err := t.writes.verify(ctx, t.node, r.Values, result{out: &outcome{done: puts, least: puts}}); err != nil {
			return nil, err
		}
		written, err := t.finish(ctx)
		if err != nil {
			return nil, err
		}
		figures[t.name] = (written - stopCost) / float64(puts)
		figures[t.name+"-running"] = float64(running.WriteBytes-t.begin.WriteBytes) / float64(puts)
	}
	return figures, nil
}

// putInTurn sends each server one put per slowPeriod. It returns the processor time that the first server used meanwhile.
func (r *Run) putInTurn(ctx context.Context, trickles []*trickle, puts int) (time.Duration, error) {
	pid := trickles[0].procs[0].Pid()
	before, err := server.ReadCPU(pid)
	if err != nil {
		return 0, err
	}
	tick := time.NewTicker(slowPeriod / time.Duration(len(trickles)))
	defer tick.Stop()
	for range puts {
		for _, t := range trickles {
			if err := t.writes.put(r.Values)(ctx, &t.worker); err != nil {
				return 0, err
			}
			t.worker.done++
			<-tick.C
		}
	}
	after, err := server.ReadCPU(pid)
	return after - before, err
}

package load

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/bench/server"
)

const (
	// smallStoreObjects of objectSize make a store of 500 MB.
	smallStoreObjects = 60_000
	smallMemory       = "GOMEMLIMIT=115MiB"
	smallWriters      = 20

	// The server logs these messages.
	baseDone   = "the continuous backup has begun a timeline"
	patrolDone = "the patrol has read the whole log"
)

// Growth lists the loads that show how the costs of maintenance grow with the store. They run only on Keelson.
func Growth() []Load {
	return []Load{
		{Name: "peaks", Timeout: time.Hour, run: peaks, Measures: slices.Concat(peakMeasures("1m", "1 million"), peakMeasures("5m", "5 million"), []Measure{
			{"peaks.start-takes", "5 million keys: startup time", Seconds},
			{"peaks.restore-takes", "5 million keys: time for `keelson restore`", Seconds},
			{"peaks.snapshot-takes", "5 million keys: time to save a snapshot", Seconds},
			{"peaks.snapshot-grows", "that time ÷ the time with 500,000 keys", Times},
			{"peaks.patrol-takes", "5 million keys: time for a patrol at full speed", Seconds},
			{"peaks.patrol-grows", "that time ÷ the time with 500,000 keys", Times},
			{"peaks.base-takes", "5 million keys: time for the first base of the continuous backup", Seconds},
			{"peaks.base-grows", "that time ÷ the time with 500,000 keys", Times},
		})},
		{Name: "shrink", Timeout: time.Hour, run: shrink, Measures: []Measure{
			{"shrink.takes", "5 GB store, half of it deleted: time to compact and defragment", Seconds},
			{"shrink.grows", "that time ÷ the time for a 500 MB store", Times},
			{"shrink.put", "maximum write latency while the 5 GB store is compacted and defragmented", Seconds},
		}},
		{Name: "limited", Timeout: 15 * time.Minute, run: limited, Measures: []Measure{
			{"limited.server", "500 MB store with `" + smallMemory + "`: peak memory of the server", Bytes},
			{"limited.restore", "peak memory of `keelson restore`, with the same store and limit", Bytes},
			{"limited.migrate", "peak memory of `keelson migrate`, with the same store and limit", Bytes},
		}},
	}
}

func peakMeasures(size, title string) []Measure {
	id := "peaks." + size
	return []Measure{
		{id + "-idle", title + " keys: memory after startup", Bytes},
		{id + "-snapshot", "peak memory during a snapshot ÷ memory after startup", Times},
		{id + "-base", "peak memory while the continuous backup writes a base ÷ memory after startup", Times},
		{id + "-restore", "peak memory of `keelson restore` ÷ memory after startup", Times},
	}
}

// upkeep has the costs of one store.
type upkeep struct {
	idle                                   float64 // the server's memory after the start
	start, snapshot, patrol, base, restore cost
}

// peaks measures the tasks on stores of three sizes. Later rounds reuse the stores of the first.
func peaks(ctx context.Context, r *Run) (Figures, error) {
	var all []upkeep
	for _, keys := range []int{millionsKeys / 10, millionsKeys / 5, millionsKeys} {
		sized := *r
		sized.Keep = filepath.Join(r.Keep, fmt.Sprint(keys))
		u, err := sized.upkeep(ctx, r.podCount(keys))
		if err != nil {
			return nil, fmt.Errorf("%d keys: %w", keys, err)
		}
		all = append(all, u)
	}
	tenth, large := all[0], all[2]
	figures := Figures{
		"peaks.start-takes": large.start.seconds, "peaks.restore-takes": large.restore.seconds,
		"peaks.snapshot-takes": large.snapshot.seconds, "peaks.snapshot-grows": large.snapshot.seconds / tenth.snapshot.seconds,
		"peaks.patrol-takes": large.patrol.seconds, "peaks.patrol-grows": large.patrol.seconds / tenth.patrol.seconds,
		"peaks.base-takes": large.base.seconds, "peaks.base-grows": large.base.seconds / tenth.base.seconds,
	}
	for id, u := range map[string]upkeep{"peaks.1m": all[1], "peaks.5m": large} {
		figures[id+"-idle"], figures[id+"-snapshot"] = u.idle, u.snapshot.peak/u.idle
		figures[id+"-base"], figures[id+"-restore"] = u.base.peak/u.idle, u.restore.peak/u.idle
	}
	return figures, nil
}

// upkeep measures each task in a new process, and with the database evicted from the page cache.
func (r *Run) upkeep(ctx context.Context, total int) (u upkeep, err error) {
	if err := r.fillPods(ctx, total); err != nil {
		return u, err
	}
	dir, last := r.keptData(), r.lastPod(total)
	err = r.serving(ctx, dir, last, func(n *node) error {
		u.start.seconds = n.serving.Sub(n.procs[0].Exec).Seconds()
		rss, err := n.settledRSS(ctx, r.time(settleTime))
		if err = firstError(err, uncacheAll(dir)); err != nil {
			return err
		}
		u.idle = rss.anonymous
		u.snapshot, err = costOf(n.procs[0].Pid(), func() error { return n.snapshotOf(ctx, total*millionsValue) })
		return err
	})
	if err != nil {
		return u, err
	}
	if u.patrol, err = r.patrol(ctx, dir, last); err != nil {
		return u, err
	}
	defer os.RemoveAll(server.BackupDir(dir))
	if u.base, err = r.base(ctx, dir, last); err != nil {
		return u, err
	}
	u.restore, err = r.copyStore(ctx, last, "restore", "--from="+server.BackupDir(dir))
	return u, err
}

// serving starts the server on dir, calls fn, and stops the server.
func (r *Run) serving(ctx context.Context, dir string, k known, fn func(*node) error) error {
	n, err := r.start(ctx, dir, k)
	if err != nil {
		return err
	}
	err = fn(n)
	_, stopErr := n.stop(ctx)
	return firstError(err, stopErr)
}

// snapshotOf downloads a snapshot, which must have at least so many bytes.
func (n *node) snapshotOf(ctx context.Context, least int) error {
	size, err := n.snapshot(ctx)
	if err == nil && size < int64(least) {
		err = fmt.Errorf("%w: a snapshot of %d bytes, want at least %d", ErrWrong, size, least)
	}
	return err
}

// patrol returns the time of the first round, as the server logs it. The patrol evicts the database itself.
func (r *Run) patrol(ctx context.Context, dir string, k known) (c cost, err error) {
	patrolling, log := *r, r.followLog()
	patrolling.Spec = r.Spec.With("--patrol-interval=1s")
	err = patrolling.serving(ctx, dir, k, func(n *node) error {
		line, err := log.await(ctx, n, patrolDone)
		if err != nil {
			return err
		}
		took, err := time.ParseDuration(line.Took)
		c.seconds = took.Seconds()
		return err
	})
	return c, err
}

// base starts the server with an empty backup. The server begins its first base as soon as it serves.
func (r *Run) base(ctx context.Context, dir string, k known) (c cost, err error) {
	if err := os.RemoveAll(server.BackupDir(dir)); err != nil {
		return c, err
	}
	shipping, log := *r, r.followLog()
	shipping.Spec.Backup = true
	err = shipping.serving(ctx, dir, k, func(n *node) (err error) {
		c, err = costOf(n.procs[0].Pid(), func() error {
			if err := uncacheAll(dir); err != nil {
				return err
			}
			_, err := log.await(ctx, n, baseDone)
			return err
		})
		return err
	})
	return c, err
}

// copyStore runs "restore" or "migrate" with a new target. A server on that target must then have the known key.
func (r *Run) copyStore(ctx context.Context, k known, command ...string) (cost, error) {
	dir := filepath.Join(r.Dir, "copy")
	defer os.RemoveAll(dir)
	flags := server.RestoreFlags(dir)
	if command[0] == "migrate" {
		flags[0] = "--to=dir:" + server.DataDir(dir)
	}
	c, err := r.commandCost(ctx, append(command, flags...)...)
	if err != nil {
		return c, err
	}
	return c, r.serving(ctx, dir, k, func(*node) error { return nil })
}

// shrink compares two stores of objects that are ten times apart.
func shrink(ctx context.Context, r *Run) (Figures, error) {
	_, small, err := r.deleteHalf(ctx, r.podCount(smallStoreObjects))
	if err != nil {
		return nil, err
	}
	longest, large, err := r.deleteHalf(ctx, 10*r.podCount(smallStoreObjects))
	return Figures{"shrink.takes": large.Seconds(), "shrink.grows": large.Seconds() / small.Seconds(), "shrink.put": longest.Seconds()}, err
}

// deleteHalf fills a store, and deletes every second namespace. Their objects lie all over the file. The compaction counts for the time,
// because it releases pages too.
func (r *Run) deleteHalf(ctx context.Context, total int) (longest, took time.Duration, err error) {
	dir := filepath.Join(r.Dir, fmt.Sprint(total))
	defer os.RemoveAll(dir)
	err = r.serving(ctx, dir, known{key: probe}, func(n *node) error {
		client, address := n.conns[0].Client, "http://"+n.procs[0].Client
		err := r.putPods(ctx, n, total, objectSize)
		for namespace := 0; namespace < podNamespaces && err == nil; namespace += 2 {
			_, err = client.Delete(ctx, podNamespace(namespace), clientv3.WithPrefix())
		}
		if err != nil {
			return err
		}
		longest, took, err = n.longestPut(ctx, func(ctx context.Context) error {
			if err := n.compact(ctx); err != nil {
				return err
			}
			_, err := client.Defragment(ctx, address)
			return err
		})
		status, statusErr := client.Status(ctx, address)
		if err = errors.Join(err, statusErr); err == nil && status.DbSize > int64(total)*objectSize*2/3 {
			err = fmt.Errorf("%w: the file still has %d bytes for half of %d objects", ErrWrong, status.DbSize, total)
		}
		return err
	})
	return longest, took, err
}

// limited fills a server that has a continuous backup, and then takes a snapshot and a base. All processes have little memory.
func limited(ctx context.Context, r *Run) (Figures, error) {
	small := *r
	small.Spec.Env = append(slices.Clip(r.Spec.Env), smallMemory)
	total, dir := r.podCount(smallStoreObjects), filepath.Join(r.Dir, "data")
	last := known{key: podKey(total - 1), value: r.Values.at(total-1, 0, objectSize)}
	written, err := small.writeAndSave(ctx, dir, total)
	if err != nil {
		return nil, err
	}
	base, err := small.base(ctx, dir, last)
	if err != nil {
		return nil, err
	}
	restore, err := small.copyStore(ctx, last, "restore", "--from="+server.BackupDir(dir))
	if err != nil {
		return nil, err
	}
	migrate, err := small.copyStore(ctx, last, "migrate", "--from=dir:"+server.DataDir(dir))
	return Figures{"limited.server": max(written.peak, base.peak), "limited.restore": restore.peak, "limited.migrate": migrate.peak}, err
}

// writeAndSave puts single objects as fast as a few clients can, and then downloads a snapshot.
func (r *Run) writeAndSave(ctx context.Context, dir string, total int) (c cost, err error) {
	shipping := *r
	shipping.Spec.Backup = true
	err = shipping.serving(ctx, dir, known{key: probe}, func(n *node) (err error) {
		if err := n.connectAll(ctx, r.Connections, n.all()); err != nil {
			return err
		}
		c, err = costOf(n.procs[0].Pid(), func() error {
			_, err := r.drive(ctx, n, plan{clients: smallWriters, ops: total / smallWriters}, func(ctx context.Context, w *worker) error {
				i := w.done*smallWriters + w.id
				_, err := w.client.Put(ctx, podKey(i), r.Values.at(i, 0, objectSize))
				return err
			})
			if err != nil {
				return err
			}
			return n.snapshotOf(ctx, total*objectSize)
		})
		return err
	})
	return c, err
}

package load

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	largeKeys    = 300_000
	largeValue   = 10_000
	largeWriters = 100
	largeSettle  = 10 * time.Second
	// largePause is the pause between the puts whose latency is measured.
	largePause = 5 * time.Millisecond
)

// Large lists the loads on a store of several gigabytes.
func Large() []Load {
	return []Load{{Name: "large", Timeout: time.Hour, run: large, Measures: []Measure{
		{"large.memory", "resident memory after writing all objects", Bytes},
		{"large.anonymous", anonymousTitle, Bytes},
		{"large.serving", "startup time", Seconds},
		{"large.restarted", "resident memory after the restart", Bytes},
		{"large.restarted-anonymous", anonymousTitle, Bytes},
		{"large.compact", "maximum write latency during a compaction", Seconds},
		{"large.defrag", "maximum write latency during a defragmentation", Seconds},
		{"large.snapshot", "maximum write latency while a snapshot is saved", Seconds},
		{"large.defrag-takes", "time to defragment", Seconds},
		{"large.snapshot-takes", "time to save the snapshot", Seconds},
	}}}
}

// large measures the latency of puts during a compaction, a defragmentation and a snapshot of a large store. To prepare, the load
// creates many objects of 10 kB, overwrites each once, and restarts the server.
func large(ctx context.Context, r *Run) (Figures, error) {
	total := r.number(largeKeys/largeWriters, 1) * largeWriters
	figures := Figures{}
	if err := r.fillLarge(ctx, total, figures); err != nil {
		return nil, err
	}
	last := configmaps.key(total - 1)
	n, err := r.start(ctx, filepath.Join(r.Dir, "data"), known{key: last, value: r.Values.at(total-1, 1, largeValue)})
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	figures["large.serving"] = n.serving.Sub(n.procs[0].Exec).Seconds()
	rss, err := n.settledRSS(ctx, r.time(largeSettle))
	if err != nil {
		return nil, err
	}
	figures["large.restarted"], figures["large.restarted-anonymous"] = rss.largest, rss.anonymous
	return figures, n.maintain(ctx, figures)
}

// fillLarge writes each object twice. Then it records the server's resident memory in figures.
func (r *Run) fillLarge(ctx context.Context, total int, figures Figures) error {
	n, err := r.fresh(ctx, everywhere)
	if err != nil {
		return err
	}
	defer n.stop(ctx)
	for generation := range 2 {
		put := func(ctx context.Context, w *worker) error {
			i := w.done*largeWriters + w.id
			resp, err := w.client.Put(ctx, configmaps.key(i), r.Values.at(i, generation, largeValue))
			if err != nil {
				return err
			}
			return w.wrote(i, resp.Header.Revision)
		}
		if _, err := r.drive(ctx, n, plan{clients: largeWriters, ops: total / largeWriters}, put); err != nil {
			return fmt.Errorf("write %d objects: %w", total, err)
		}
	}
	rss, err := n.settledRSS(ctx, r.time(largeSettle))
	if err != nil {
		return err
	}
	figures["large.memory"], figures["large.anonymous"] = rss.largest, rss.anonymous
	resp, err := n.conns[0].Get(ctx, configmaps.prefix(), clientv3.WithPrefix(), clientv3.WithCountOnly())
	if err == nil && resp.Count != int64(total) {
		err = fmt.Errorf("%w: %d keys, want %d", ErrWrong, resp.Count, total)
	}
	return err
}

// maintain runs a compaction, a defragmentation and a snapshot. It records the highest latency of a put during each of them.
func (n *node) maintain(ctx context.Context, figures Figures) error {
	client, address := n.conns[0].Client, "http://"+n.procs[0].Client
	revision, err := n.revision(ctx)
	if err != nil {
		return err
	}
	for _, m := range []struct {
		name string
		do   func(context.Context) error
	}{
		{"compact", func(ctx context.Context) error {
			_, err := client.Compact(ctx, revision, clientv3.WithCompactPhysical())
			return err
		}},
		{"defrag", func(ctx context.Context) error {
			_, err := client.Defragment(ctx, address)
			return err
		}},
		{"snapshot", func(ctx context.Context) error {
			stream, err := client.Snapshot(ctx)
			if err != nil {
				return err
			}
			_, err = io.Copy(io.Discard, stream)
			return err
		}},
	} {
		longest, took, err := n.longestPut(ctx, m.do)
		if err != nil {
			return fmt.Errorf("%s: %w", m.name, err)
		}
		figures["large."+m.name] = longest.Seconds()
		if m.name != "compact" {
			figures["large."+m.name+"-takes"] = took.Seconds()
		}
	}
	return nil
}

// longestPut runs the callback and meanwhile puts small values. It returns the latency of the slowest put, and how long the callback took.
func (n *node) longestPut(ctx context.Context, do func(context.Context) error) (longest, took time.Duration, err error) {
	writer, err := dial(n.procs[0].Client, n.user)
	if err != nil {
		return 0, 0, err
	}
	defer writer.Close()
	done := make(chan error, 1)
	begin := time.Now()
	go func() { done <- do(ctx) }()
	for {
		before := time.Now()
		_, err := writer.Put(ctx, "/bench/pause", "x")
		for errors.Is(err, rpctypes.ErrTimeout) { // retry, so that the latency covers the whole stall
			_, err = writer.Put(ctx, "/bench/pause", "x")
		}
		if err != nil {
			return 0, 0, fmt.Errorf("put meanwhile: %w", err)
		}
		longest = max(longest, time.Since(before))
		select {
		case err := <-done:
			return longest, time.Since(begin), err
		case <-time.After(largePause):
		}
	}
}

package load

import (
	"context"
	"fmt"
	"sync/atomic"
)

const (
	killedClients = 100
	// killedPuts is the number of puts before the kill. A fixed duration would be unfair: a faster server would write more, and so
	// have more to read at startup.
	killedPuts = 30_000
)

// killed measures how long a server with a million keys takes to start after a crash. It kills the server while clients write.
// The million keys are written in the first round, and later rounds reuse them.
func killed(ctx context.Context, r *Run) (Figures, error) {
	total, err := r.filled(ctx)
	if err != nil {
		return nil, err
	}
	acknowledged, err := r.killUnderLoad(ctx, total)
	if err != nil {
		return nil, err
	}
	n, err := r.startBig(ctx, total)
	if err != nil {
		return nil, err
	}
	defer n.stop(ctx)
	revision, err := n.revision(ctx)
	if err != nil {
		return nil, err
	}
	if revision < acknowledged {
		return nil, fmt.Errorf("%w: revision %d after the kill, but %d was acknowledged", ErrWrong, revision, acknowledged)
	}
	return Figures{"killed.serving": n.serving.Sub(n.procs[0].Exec).Seconds()}, r.verifyBig(ctx, n, total)
}

// killUnderLoad starts the server on the data in r.Keep, and kills the server while clients write. The clients overwrite existing keys
// with the same values. The result is the lowest revision that the server may have after a restart, given the acknowledged puts.
func (r *Run) killUnderLoad(ctx context.Context, total int) (int64, error) {
	n, err := r.startBig(ctx, total)
	if err != nil {
		return 0, err
	}
	defer n.stop(ctx)
	if err := n.connectAll(ctx, r.Connections, n.all()); err != nil {
		return 0, err
	}
	before, err := n.revision(ctx)
	if err != nil {
		return 0, err
	}
	writing, cancel := context.WithCancel(ctx)
	defer cancel()
	puts := r.number(killedPuts, 1000)
	var done atomic.Int64
	var killErr error
	_, err = r.drive(writing, n, plan{clients: killedClients, ops: puts}, func(ctx context.Context, w *worker) error {
		i := (w.done*killedClients + w.id) % total
		if _, err := w.client.Put(ctx, configmaps.key(i), r.Values.at(i, 0, bigValue)); err != nil {
			return err
		}
		if done.Add(1) == int64(puts) {
			killErr = n.procs[0].Kill()
			cancel() // otherwise the clients would wait for the server to come back
		}
		return nil
	})
	if done.Load() < int64(puts) {
		return 0, fmt.Errorf("put before the kill: %w", err)
	}
	return before + done.Load(), killErr
}

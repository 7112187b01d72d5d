package raft

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
)

// The code below implements drivers.Relaxer, for a server that is alone (R10). A batch that is ahead enters the tail at once. Sync later
// proposes its command like any other. So the Raft log and the database keep their formats, and their rules.

var _ drivers.Relaxer = (*Log)(nil)

// proposedAtOnce limits the bytes of one write of Sync.
const proposedAtOnce = 2 << 20

// AppendAhead implements drivers.Relaxer.
func (l *Log) AppendAhead(ctx context.Context, after drivers.End, batch *drivers.Batch) error {
	if err := errors.Join(batch.Validate(), l.usable(ctx), l.appendFailure()); err != nil {
		return fmt.Errorf("append: %w", err)
	}
	end, hash := l.tail.ends()
	switch n := l.node.Load(); {
	case n == nil || !n.leading.Load():
		return drivers.ErrNotLeader
	case !n.single() || !l.Reserved():
		return errors.New("append: only the reserved log of a single server can be ahead of its disk")
	case end != after:
		return fmt.Errorf("%w: it is at %d", drivers.ErrConflict, end.Position)
	}
	data := appendCommand(nil, after, batch)
	c, err := decodeCommand(data) // the log must not keep the caller's bytes
	if err != nil {
		return err
	}
	l.tail.addAhead(&applied{after: after, batch: c.batch, chain: chain(hash, data), command: data})
	return nil
}

// Sync implements drivers.Relaxer.
func (l *Log) Sync(ctx context.Context) error {
	if len(l.tail.batchesAhead()) == 0 {
		return nil
	}
	n := l.node.Load()
	wanted, _ := l.tail.ends()
	for {
		confirmed, changed := l.tail.confirmed.Next(), n.changed.Next()
		ahead := l.tail.batchesAhead()
		persisted := len(ahead) == 0 || ahead[0].after.Position >= wanted.Position
		// Before the first mark is saved, a start could not tell a lost Raft log from a new store (R2).
		if persisted && l.markSaved.Load() {
			return nil
		}
		if failure := l.raftLog.failure.Load(); failure != nil {
			return fmt.Errorf("sync: %w", *failure)
		}
		n.syncUpTo(wanted.Position)
		select {
		case <-confirmed:
		case <-changed:
		case <-n.done:
			return fmt.Errorf("sync: %w", n.ended())
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// syncUpTo asks the loop to persist the batches up to a position.
func (n *node) syncUpTo(position int64) {
	for old := n.syncWanted.Load(); old < position; old = n.syncWanted.Load() {
		if n.syncWanted.CompareAndSwap(old, position) {
			n.wakeLoop()
		}
	}
}

// wakeLoop makes the loop go round once more. So does a full queue.
func (n *node) wakeLoop() { n.post(func() {}) }

// proposeAhead proposes the next batches that Sync waits for. The loop applies them before it comes here again.
func (n *node) proposeAhead() error {
	wanted := n.syncWanted.Load()
	if wanted == 0 {
		return nil
	}
	size := 0
	for _, a := range n.log.tail.batchesAhead() {
		if a.after.Position >= wanted {
			break
		}
		if size >= proposedAtOnce {
			n.wakeLoop()
			break
		}
		if err := n.rn.Propose(a.command); err != nil {
			return fmt.Errorf("propose a batch that readers have seen: %w", err)
		}
		size += len(a.command)
	}
	return nil
}

// confirm applies the entry of the first batch that is ahead.
func (l *Log) confirm(a *applied, e *raftpb.Entry) error {
	if !bytes.Equal(a.command, e.Data) {
		return fmt.Errorf("%w: entry %d of Raft's log is not the batch that readers have seen", drivers.ErrDiverged, e.GetIndex())
	}
	a.seal(e)
	l.tail.confirmFirst()
	return nil
}

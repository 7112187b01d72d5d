package raft

import (
	"context"
	"errors"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
)

// unnamed is the placeholder identity that startSingle gives to a server.
var unnamed = Identity{Member: 1}

// startSingle starts a log for programs that append without calling Start.
func (l *Log) startSingle(ctx context.Context) error {
	l.legacyStart.Lock()
	defer l.legacyStart.Unlock()
	id := l.identity.Load()
	if l.node.Load() != nil || id != nil && *id != unnamed {
		return nil
	}
	if id == nil {
		if err := l.Adopt(ctx, unnamed, ""); err != nil {
			return err
		}
	}
	if err := l.Start(func(Identity) (Network, error) { return noNetwork{}, nil }); err != nil {
		return err
	}
	return l.AwaitLeader(ctx)
}

// noNetwork is the Network of a single server.
type noNetwork struct{}

func (noNetwork) Send([]*raftpb.Message) {}
func (noNetwork) Copy(context.Context, uint64, func(Part) error) error {
	return errors.New("there is no other member")
}

// Grow sets the identity and the network of a server that has none yet. The server goes on serving.
//
// Deprecated: use Adopt and Start.
func (l *Log) Grow(ctx context.Context, id Identity, net func(Identity) (Network, error)) error {
	l.legacyStart.Lock()
	defer l.legacyStart.Unlock()
	if l.node.Load() != nil {
		if *l.identity.Load() != unnamed {
			return nil
		}
		if err := l.stopAndRemove(ctx); err != nil {
			return err
		}
	}
	if err := l.Adopt(ctx, id, ""); err != nil {
		return err // do not call removeRaftLog: Adopt may have failed because a Raft log exists
	}
	if err := l.Start(net); err != nil {
		return errors.Join(err, l.removeRaftLog())
	}
	return l.AwaitLeader(ctx)
}

// removeRaftLog deletes the Raft log. The database must already have all batches of the Raft log.
func (l *Log) removeRaftLog() error {
	l.node.Store(nil)
	l.identity.Store(nil)
	if l.wal == nil {
		return nil
	}
	err := l.wal.Close()
	l.wal = nil
	return errors.Join(err, wal.Remove(l.opts.wal()))
}

// stopAndRemove stops the Raft loop, saves the database and deletes the Raft log.
func (l *Log) stopAndRemove(ctx context.Context) error {
	n := l.node.Load()
	n.stop()
	<-n.done
	if err := l.saveAll(ctx); err != nil {
		return err
	}
	return l.removeRaftLog()
}

// Stand is the former name of CopyHeader.
//
// Deprecated: use CopyHeader.
type Stand = CopyHeader

// ForceAnew is the former name of ForceNewFromDatabase.
//
// Deprecated: use ForceNewFromDatabase.
func (l *Log) ForceAnew(id Identity) error { return l.ForceNewFromDatabase(id) }

// HandOn is the former name of RotateLeadership.
//
// Deprecated: use RotateLeadership.
func (l *Log) HandOn(ctx context.Context, fit func(id uint64) bool) error {
	return l.RotateLeadership(ctx, fit)
}

// Follows is the former name of ConfigMatches.
//
// Deprecated: use ConfigMatches.
func (l *Log) Follows(want []Member) bool { return l.ConfigMatches(want) }

// Unbegun is the former name of AwaitsFirstEntry.
//
// Deprecated: use AwaitsFirstEntry.
func (l *Log) Unbegun() bool { return l.AwaitsFirstEntry() }

// Clustered is the former name of HasRaftLog.
//
// Deprecated: use HasRaftLog.
func Clustered(dir string) (bool, error) { return HasRaftLog(dir) }

// Clustered is the former name of Identity.
//
// Deprecated: use Identity.
func (l *Log) Clustered() (Identity, bool) { return l.Identity() }

// Found is the former name of Adopt.
//
// Deprecated: use Adopt.
func (l *Log) Found(ctx context.Context, id Identity, dir string) error { return l.Adopt(ctx, id, dir) }

// acceptFormerNames copies the deprecated field to its replacement, unless the replacement is set.
func (o *Options) acceptFormerNames() {
	if o.Saved == nil {
		o.Saved = o.Flushed
	}
}

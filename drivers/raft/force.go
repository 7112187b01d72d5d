package raft

import (
	"context"
	"errors"
	"fmt"
	"os"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// ForceNew makes this member the only member of its cluster. Use it when a majority of the members is permanently lost. Every Raft
// entry is treated as committed, because the entry may have been acknowledged. Call ForceNew before Start. Nothing changes if the
// callback returns an error, or if the Raft log shows that the member was removed (ErrRemoved).
//
// Open itself may change files. To avoid that, first call ForceNew on a read-only log with Options.AcceptMixed. It then only makes the
// checks, and returns drivers.ErrReadOnly if they pass.
//
// If the process ends before it calls EndForcing, Start fails until ForceNew is called again. A normal start would be unsafe. The
// member list that is stored in the log still names the other members, but the database may have batches that those members never
// committed.
func (l *Log) ForceNew(ctx context.Context, may func(Identity) error) error {
	id := l.wal.Identity()
	if l.known.removed {
		return removedError(id)
	}
	if err := may(id); err != nil {
		return err
	}
	if l.opts.Database.ReadOnly {
		return drivers.ErrReadOnly
	}
	if err := l.createForcingFile(); err != nil {
		return err
	}
	if err := l.replay(ctx, &l.known, func() bool { return true }); err != nil {
		return err
	}
	if err := l.saveAll(ctx); err != nil { // save first: the new Raft log will not have these entries (R2)
		return err
	}
	if l.reservedFile.Load() { // the new Raft log will lack the note of relaxed writes too, so the database must have it
		if err := l.Reserve(ctx); err != nil {
			return err
		}
	}
	hs, _, err := l.wal.InitialState()
	if err != nil {
		return err
	}
	end, hash := l.tail.ends()
	l.logger.Warn("this member becomes the only member of its cluster", "member", fmt.Sprintf("%x", id.Member), "position", end.Position)
	_, mark := l.flushedEnd()
	// The new Raft log must begin after the last Raft entry that the database has. Otherwise Open would skip the new entries, because
	// their indexes would look already applied.
	inDB, _ := decodeMark(mark)
	at := entryID{max(l.known.last.index, inDB.index, 1), max(l.known.last.term, inDB.term, hs.GetTerm()) + 1}
	if err := l.wal.Close(); err != nil {
		return err
	}
	if err := wal.Replace(l.opts.wal(), id, marker(at, &raftpb.ConfState{Voters: []uint64{id.Member}}, end, hash)); err != nil {
		return err
	}
	l.forced = true
	return l.openRaftLog(ctx)
}

// EndForcing completes ForceNew or ForceNewFromDatabase. Before calling EndForcing, remove the other members from the member list that
// is stored in the log.
func (l *Log) EndForcing() error { return datadir.Remove(l.forcing()) }

// HadRaftLog reports whether the database was used with a Raft log. If so, the newest acknowledged writes may be only in that log.
func (l *Log) HadRaftLog() bool {
	_, mark := l.flushedEnd()
	return mark != sqlite.Mark{}
}

// LostRaftLog reports whether the database was used with a Raft log that is now missing.
func (l *Log) LostRaftLog() bool {
	_, there := l.Identity()
	return !there && l.HadRaftLog()
}

// ForceNewFromDatabase is like ForceNew for a member that has lost its Raft log. The data in the database is kept.
func (l *Log) ForceNewFromDatabase(id Identity) error {
	end, _ := l.flushedEnd()
	l.logger.Warn("this member has lost its Raft log; it becomes the only member of its cluster, with the data of its database", "member", fmt.Sprintf("%x", id.Member), "position", end.Position)
	if err := l.createForcingFile(); err != nil {
		return err
	}
	l.forced = true
	return l.Adopt(l.ctx, id, "")
}

// forcing returns the path of the file that marks an unfinished ForceNew or ForceNewFromDatabase. EndForcing deletes the file.
func (l *Log) forcing() string { return datadir.Forcing.Beside(l.opts.Dir) }

// IsForcing reports whether a ForceNew of the Raft log in dir was interrupted.
func IsForcing(dir string) bool {
	_, err := os.Stat(datadir.Forcing.Beside(dir))
	return err == nil
}

func (l *Log) createForcingFile() error {
	if err := datadir.WriteFile(l.forcing(), nil); err != nil {
		return fmt.Errorf("note that a new cluster is forced: %w", err)
	}
	return nil
}

var errForcing = errors.New("making this member the only one of its cluster was interrupted: start it again with --force-new-cluster")

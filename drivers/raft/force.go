package raft

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers/raft/internal/wal"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/syncdir"
)

// ForceNew makes a member the only one of its cluster, with everything that it has: what its Raft log holds counts as agreed on, since it may have been
// acknowledged. It is for a cluster whose majority is lost for good. It comes before Start. ErrRemoved, and nothing is changed, if the member's own data tell that it was removed; the same with
// an error of may, which is asked whether this member, being who it is, may become that.
//
// It has begun when a file beside the Raft log says so, and until EndForcing Start refuses, but after this: the database may have by then what the others never agreed on,
// and the log above has them as members until they are removed there.
func (l *Log) ForceNew(ctx context.Context, may func(Identity) error) error {
	id := l.wal.Identity()
	if l.known.removed {
		return removedError(id)
	}
	if err := may(id); err != nil {
		return err
	}
	if err := l.noteForcing(); err != nil {
		return err
	}
	if err := l.replay(ctx, &l.known, func() bool { return true }); err != nil {
		return err
	}
	if err := l.saveAll(ctx); err != nil { // the new Raft log has none of the entries (R2)
		return err
	}
	hs, _, err := l.wal.InitialState()
	if err != nil {
		return err
	}
	end, hash := l.tail.ends()
	l.logger.Warn("this member becomes the only member of its cluster", "member", fmt.Sprintf("%x", id.Member), "position", end.Position)
	_, mark := l.fileEnd()
	inFile, _ := decodeMark(mark) // it may be ahead, and a start skips all entries up to it
	at := entryID{max(l.known.last.index, inFile.index, 1), max(l.known.last.term, inFile.term, hs.GetTerm()) + 1}
	if err := l.wal.Close(); err != nil {
		return err
	}
	if err := wal.Replace(l.opts.wal(), id, marker(at, &raftpb.ConfState{Voters: []uint64{id.Member}}, end, hash)); err != nil {
		return err
	}
	l.forced = true
	return l.openRaftLog(ctx)
}

// EndForcing says that the log above has no other members any more: what ForceNew or ForceAnew has begun is done.
func (l *Log) EndForcing() error {
	if err := os.Remove(l.forcing()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return syncdir.Strict(filepath.Dir(l.opts.Dir))
}

// HadRaftLog reports whether the database belongs to a Raft log, wherever that is. Without it the newest acknowledged writes are lost.
func (l *Log) HadRaftLog() bool {
	_, mark := l.fileEnd()
	return mark != sqlite.Mark{}
}

// LostRaftLog reports whether the database belongs to a Raft log that is not there.
func (l *Log) LostRaftLog() bool {
	_, there := l.Clustered()
	return !there && l.HadRaftLog()
}

// ForceAnew makes a Raft log for a member that has lost its own, as the only one of its cluster, with what the database has. It comes before Start, and is done, as
// ForceNew is, with EndForcing.
func (l *Log) ForceAnew(id Identity) error {
	end, _ := l.fileEnd()
	l.logger.Warn("this member has lost its Raft log; it becomes the only member of its cluster, with the data of its database", "member", fmt.Sprintf("%x", id.Member), "position", end.Position)
	if err := l.noteForcing(); err != nil {
		return err
	}
	l.forced = true
	return l.Found(l.ctx, id, "")
}

// forcing is the file that is there while ForceNew or ForceAnew is not done.
func (l *Log) forcing() string { return l.opts.Dir + ".forcing" }

func (l *Log) noteForcing() error {
	f, err := os.OpenFile(l.forcing(), os.O_CREATE|os.O_WRONLY, 0o600)
	if err == nil {
		err = errors.Join(f.Sync(), f.Close(), syncdir.Strict(filepath.Dir(l.opts.Dir)))
	}
	if err != nil {
		return fmt.Errorf("note that a new cluster is forced: %w", err)
	}
	return nil
}

// errForcing says that ForceNew or ForceAnew was broken off.
var errForcing = errors.New("making this member the only one of its cluster was interrupted: start it again with --force-new-cluster")

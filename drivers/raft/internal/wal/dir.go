package wal

import (
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/disk"
)

// Suffixes of the temporary directories next to the log.
const (
	newSuffix = ".new" // under construction; never opened as a log
	oldSuffix = ".old" // the previous log; valid only while the log's own directory is missing
)

// Exists reports whether there is a log at dir. There is no log after an interrupted Create, but there is one after an interrupted
// Replace.
func Exists(dir string) (bool, error) {
	for _, path := range []string{dir, dir + oldSuffix} {
		if there, err := datadir.Exists(path); err != nil || there {
			return there, err
		}
	}
	return false, nil
}

// Create atomically and durably creates a log that begins after snap. Create fails if a log exists. A nil snapshot, or one with index
// 0, means an empty log. The first hard state has the snapshot's term, the snapshot's index as its commit index, and no vote.
func Create(o Options, id Identity, snap *raftpb.Snapshot) error {
	o = o.withDefaults()
	there, err := Exists(o.Dir)
	if err != nil {
		return err
	}
	if there {
		return fmt.Errorf("make a Raft log in %s: %w", o.Dir, fs.ErrExist)
	}
	if err := build(o, id, snap); err != nil {
		return err
	}
	if err := datadir.Rename(o.Dir+newSuffix, o.Dir); err != nil {
		err = errors.Join(fmt.Errorf("name the new Raft log: %w", classify(err)), undo(o.Dir, o.Dir+newSuffix))
		removeLeftover(o, o.Dir+newSuffix)
		return err
	}
	return nil
}

// Replace is like Create, but replaces an existing log, which must be closed. After a crash or an error, either the
// old or the new log is intact.
//
// The new directory is complete before it gets its final name. Replace first adds the suffix .old to the old directory, and then gives
// the new directory the final name. Each rename is synced. Last, Replace deletes the old directory. While no directory has the final
// name, the .old directory is the log.
func Replace(o Options, id Identity, snap *raftpb.Snapshot) error {
	o = o.withDefaults()
	if err := recoverDirs(o); err != nil {
		return err
	}
	if err := build(o, id, snap); err != nil {
		return err
	}
	before, after := o.Dir+oldSuffix, o.Dir+newSuffix
	if err := removeAll(before); err != nil {
		return fmt.Errorf("remove the Raft log before the last: %w", classify(err))
	}
	if err := datadir.Rename(o.Dir, before); err != nil {
		return errors.Join(fmt.Errorf("move the old Raft log away: %w", classify(err)), undo(before, o.Dir))
	}
	if err := datadir.Rename(after, o.Dir); err != nil {
		err = fmt.Errorf("name the new Raft log: %w", classify(err))
		return errors.Join(err, undo(o.Dir, after), undo(before, o.Dir))
	}
	removeLeftover(o, before)
	return nil
}

// build creates and syncs a complete log in a temporary directory, whose name ends in newSuffix.
func build(o Options, id Identity, snap *raftpb.Snapshot) error {
	dir := o.Dir + newSuffix
	if err := removeAll(dir); err != nil {
		return fmt.Errorf("remove a Raft log that was not finished: %w", classify(err))
	}
	index := snap.GetMetadata().GetIndex()
	head := &batch{id: &id, cutPoint: &cutPoint{index: index, term: snap.GetMetadata().GetTerm(), segment: 1}}
	if snap != nil {
		head.snap = cloneSnapshot(snap)
	}
	if o.FirstTerm > 0 {
		head.hard = &raftpb.HardState{Term: new(o.FirstTerm)}
	}
	head.hard = withCommit(head.hard, snap)
	im, err := newImage(1, 1, head, nil)
	if err != nil {
		return err
	}
	if err = disk.MakeDir(dir, 0o700); err == nil {
		var s *segment
		if s, err = im.make(o.files, dir, max(withReserve(o.firstBytes()), im.initialSize), ""); err == nil {
			err = s.release()
		}
	}
	if err != nil {
		removeLeftover(o, dir)
		return fmt.Errorf("make a Raft log: %w", classify(err))
	}
	return nil
}

// undo reverts a rename, if the rename happened. If the sync of the parent directory fails, the log is still intact, and the next
// Open repeats the sync.
func undo(from, to string) error {
	renamed, err := datadir.Exists(from)
	if err != nil || !renamed {
		return err
	}
	if there, err := datadir.Exists(to); err != nil || there {
		return err
	}
	return datadir.Rename(from, to)
}

// recoverDirs cleans up after an interrupted Replace. It restores the old log if needed, and deletes leftovers.
func recoverDirs(o Options) error {
	there, err := datadir.Exists(o.Dir)
	if err != nil {
		return err
	}
	if !there {
		if moved, err := datadir.Exists(o.Dir + oldSuffix); err != nil {
			return err
		} else if !moved {
			return fmt.Errorf("no Raft log in %s: %w", o.Dir, fs.ErrNotExist)
		}
		if err := disk.RenameFile(o.Dir+oldSuffix, o.Dir); err != nil {
			return fmt.Errorf("put the Raft log back: %w", classify(err))
		}
	}
	if err := disk.SyncStrictly(filepath.Dir(o.Dir)); err != nil {
		return fmt.Errorf("sync the parent directory of the Raft log: %w", classify(err))
	}
	removeLeftover(o, o.Dir+oldSuffix)
	removeLeftover(o, o.Dir+newSuffix)
	return nil
}

// removeLeftover deletes an unused directory. If that fails, the next Open tries again.
func removeLeftover(o Options, dir string) {
	if err := removeAll(dir); err != nil {
		o.Logger.Warn("deleting the remains of a Raft log", "dir", dir, "error", err)
	}
}

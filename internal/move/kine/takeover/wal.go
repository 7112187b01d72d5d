package takeover

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"os"

	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/move/kine/statefile"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// SQLite applies the WAL that it finds to whatever file is beside it. A crash leaves a WAL, and so does a reader at a clean stop.
// This file keeps such a WAL away from a copy that was put in the place of the file.

// saltOf returns the random number with which the file's WAL began, or 0. SQLite has no locks on that file, so closing it is safe.
func saltOf(file string) uint64 {
	f, err := os.Open(file + "-wal")
	if err != nil {
		return 0
	}
	defer f.Close()
	const saltAt = 16
	var salt [8]byte
	_, _ = f.ReadAt(salt[:], saltAt) // an empty WAL has none
	return binary.BigEndian.Uint64(salt[:])
}

// removeStaleWAL must be called before this process opens the file.
func (s *tableAndStore) removeStaleWAL(ctx context.Context) error {
	switch salt := saltOf(s.File); {
	case salt == 0, s.record.Settled == 0, statFile(s.File) == s.record.File:
		return nil
	case salt == s.record.Spent:
		return os.Truncate(s.File+"-wal", 0) // no file needs it, and an open connection no longer reads it
	case !s.hasForeignWAL(ctx):
		return nil
	case s.DryRun:
		return fmt.Errorf("the file was replaced, and %s-wal does not belong to it. Without --dry-run, that WAL would be set aside", s.File)
	}
	aside, err := datedName(s.File+"-wal", replacedSuffix, datadir.Exists)
	if err != nil {
		return err
	}
	s.Logger.Warn("the WAL does not belong to the file that was put back, and is set aside", "file", aside)
	return errors.Join(datadir.Remove(s.File+"-shm"), datadir.Rename(s.File+"-wal", aside))
}

// hasForeignWAL reports whether the main file is a copy, and the WAL is not that copy's own.
func (s *tableAndStore) hasForeignWAL(ctx context.Context) bool {
	r := s.record
	reaches := func(h *kinetable.Header, serial int64) bool {
		return statefile.Stamp{ID: h.ID, Serial: h.Serial}.Reaches(statefile.Stamp{ID: r.Stamp.ID, Serial: serial})
	}
	withWAL, alone := kinetable.PeekHeaders(ctx, s.File)
	isCopy := alone != nil && !reaches(alone, r.Settled)
	return isCopy && (withWAL == nil || reaches(withWAL, r.Stamp.Serial))
}

// noteSettled records the result of a checkpoint, in memory.
func (s *tableAndStore) noteSettled(settled kinetable.Settled) {
	r := &s.record
	r.File, r.Spent = statFile(s.File), 0
	if settled >= kinetable.InMainFile {
		r.Settled = r.Stamp.Serial
	}
	if settled == kinetable.Spent {
		r.Spent = saltOf(s.File)
	}
}

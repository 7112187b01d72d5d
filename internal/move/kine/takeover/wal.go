package takeover

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/move/kine/statefile"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// SQLite applies the WAL that it finds to whatever file is beside it. Each update empties the WAL through SQLite, but a reader or a
// crash can prevent that, and kine leaves a WAL too. Keelson never discards a WAL, because it may have kine's acknowledged writes.
// It sets one aside only if the main file alone shows that the WAL is another file's.

// setForeignWALAside must be called before this process opens the file.
func (s *tableAndStore) setForeignWALAside(ctx context.Context) error {
	noWAL := sizeOf(s.File+"-wal") == 0
	neverSettled := s.record.Settled == 0 // nothing says how new the main file alone must be
	untouched := statFile(s.File) == s.record.File
	switch {
	case noWAL, neverSettled, untouched, !s.hasForeignWAL(ctx):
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
	if header, err := readNoted(s.File); err == nil && !header.InWALMode { // VACUUM INTO makes such a copy, and moves its pages
		return true
	}
	r := s.record
	reaches := func(h *kinetable.Header, serial int64) bool {
		return statefile.Stamp{ID: h.ID, Serial: h.Serial}.Reaches(statefile.Stamp{ID: r.Stamp.ID, Serial: serial})
	}
	withWAL, alone := kinetable.PeekHeaders(ctx, s.File)
	isCopy := alone != nil && !reaches(alone, r.Settled) // the main file lacks updates that a checkpoint has moved into it
	// The store's WAL would make the old copy unreadable, or give it the store's last stamp and so hide that it was put back.
	walIsStores := withWAL == nil || reaches(withWAL, r.Stamp.Serial)
	return isCopy && walIsStores
}

// noteSettled records the result of a checkpoint, in memory.
func (s *tableAndStore) noteSettled(settled kinetable.Settled) {
	r := &s.record
	r.File, r.FileID, r.StoreID = statFile(s.File), identity(s.File), identity(s.recordPath())
	if settled >= kinetable.InMainFile {
		r.Settled = r.Stamp.Serial
	}
	r.Emptied = settled == kinetable.Emptied && syncWAL(s.File) == nil
}

// syncWAL keeps a power cut from bringing back an emptied WAL. SQLite has no locks on that file, so closing it is safe.
func syncWAL(file string) error {
	f, err := os.Open(file + "-wal")
	if err != nil {
		return err
	}
	return errors.Join(f.Sync(), f.Close())
}

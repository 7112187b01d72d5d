package takeover

import (
	"context"
	"errors"
	"time"

	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/move/kine/mirror"
	"github.com/keelson-io/keelson/internal/move/kine/statefile"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file has what a round writes, once it knows that the file is the store's.

// off returns the reason for keeping no keys in the file.
func (k *Keeper) off() kinetable.Off {
	switch s := &k.file; {
	case s.facts.File == statefile.Dropped && s.marks.Off != kinetable.OffByVariable:
		return kinetable.OffByCommand
	case s.FileOff:
		return kinetable.OffByVariable
	}
	return kinetable.NotOff
}

// keepOff empties the file. Afterwards it only renews the stamp.
func (k *Keeper) keepOff(ctx context.Context, step step, why kinetable.Off) error {
	s := &k.file
	ix := k.store.Durability().Index
	isOff := s.marks.Off == why && s.record.Phase == statefile.Off && s.status.Sealed
	if isOff && step == later && (time.Since(k.stamped) < offInterval || ix.Rev == s.marks.Revision) {
		return nil
	}
	k.stamped = time.Now()
	k.written = nil
	if isOff && step != first { // a crash may have left the pages of the rows
		return s.update(ctx, func(u *kinetable.Update) error { return mirror.Describe(u, ix) })
	}
	return s.turnOff(ctx, why, ix.Rev)
}

// keep brings the file up to the store's durable state.
func (k *Keeper) keep(ctx context.Context, step step) error {
	s := &k.file
	if err := s.settle(ctx); err != nil {
		return err
	}
	source := mirror.Source{Index: func() *mvcc.Index { return k.store.Durability().Index }, Values: k.store.PastValues}
	isKept := s.facts.File == statefile.Kept
	since := k.written
	if !isKept || s.marks.Header != k.header {
		since = nil
	}
	if step == later && since != nil && s.record.Stamp == s.facts.Stamp && mirror.IsCurrent(s.marks.Header, source.Index(), since) {
		return nil
	}
	// kine's old rows go first, because the disk may have no room beside them. A crash may have left their pages in a dropped file.
	if !isKept && (s.status.Revision > 0 || s.facts.File == statefile.Dropped) {
		if err := s.turnOff(ctx, kinetable.OffByVariable, source.Index().Rev); err != nil && !errors.Is(err, kinetable.ErrRead) {
			return err
		}
	}
	if err := k.checkRoom(source.Index(), since); err != nil {
		k.written = nil // it may take long, and an old index holds memory
		return errors.Join(err, k.sealOnly(ctx))
	}
	if !isKept {
		s.Logger.Info("writing the store's keys into kine's file", "file", s.File, "keys", source.Index().Keys())
	}
	var written *mvcc.Index
	err := s.update(ctx, func(u *kinetable.Update) (err error) {
		begin := u.Clear
		if isKept {
			begin = u.Seal
		}
		if err := begin(); err != nil {
			return err
		}
		if isKept && hasRoom(s.dataDir(), sizeOf(s.File)) { // on a full disk, deletes must still reach the file
			if err := u.ZeroFreedPages(); err != nil {
				return err
			}
		}
		if written, err = mirror.Write(ctx, u, source, since); err != nil {
			return err
		}
		if step == last && written.Rev == k.store.Index().Rev {
			return u.Open()
		}
		return nil
	})
	if k.written = nil; err != nil {
		return err
	}
	k.written, k.header = written, s.marks.Header
	if step == last {
		return k.finish()
	}
	return nil
}

func (k *Keeper) checkRoom(ix, since *mvcc.Index) error {
	s := &k.file
	if s.facts.File == statefile.Kept {
		return s.checkRoomToUpdate(mirror.Lacking(ix, since, s.marks.Revision), 0)
	}
	return s.checkRoomToUpdate(mirror.Lacking(ix, nil, 0), sizeOf(s.File))
}

// sealOnly seals an open file that has no room for the store's writes.
func (k *Keeper) sealOnly(ctx context.Context) error {
	if k.isOpen() {
		return k.file.update(ctx, (*kinetable.Update).Seal)
	}
	return nil
}

// finish records a clean stop.
func (k *Keeper) finish() error {
	s := &k.file
	if s.marks.Top == 0 {
		return errors.New("the store's last writes are not on its disk")
	}
	s.closeFile()
	s.record.Stopped, s.record.File = true, statFile(s.File)
	return s.record.write(s.dataDir())
}

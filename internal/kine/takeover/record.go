package takeover

import (
	"context"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io/fs"
	"math/rand/v2"
	"os"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/internal/kine/statefile"
)

// record is the file datadir.KineRecord. It lies beside the store's database, so a restore of the store begins without one.
//
// Version 1 has two slots of one block each. A slot has the fields in order, big-endian, and then their CRC-32. Writes take
// turns between the slots, in place. So an update costs one block, and a torn one leaves the one before.
type record struct {
	// Writes counts the writes of the file. The slot with the higher count is valid.
	Writes int64
	statefile.Record
	Off kinetable.Off
	// Revision is one that the store has reached.
	Revision int64
	// File is kine's file as the last update has left it. It saves work, and tells this file from a copy with the same stamp.
	File fileState
	// StoreID and FileID are the identities of this record and of kine's file at that time, and Emptied is set if the WAL was empty.
	// Release 0.6 has a salt and a counter in these 12 bytes. To each release, the other's values look like those of another file.
	StoreID, FileID uint32
	Emptied         bool
	// MustRaise is set from the decision statefile.Raise until the next update, which comes after the raise.
	MustRaise bool
	_         [2]byte
}

const slotBytes, slots = 4096, 2

func readRecord(dataDir string) (newest record, _ error) {
	data, err := os.ReadFile(datadir.KineRecord.In(dataDir))
	if errors.Is(err, fs.ErrNotExist) {
		return newest, nil
	}
	if err != nil {
		return newest, err
	}
	newest.Phase = statefile.Unreadable
	for ; len(data) >= slotBytes; data = data[slotBytes:] {
		var r record
		n, err := binary.Decode(data, binary.BigEndian, &r)
		if err == nil && binary.BigEndian.Uint32(data[n:]) == crc32.ChecksumIEEE(data[:n]) && r.Writes > newest.Writes {
			newest = r
		}
	}
	return newest, nil
}

// write stores the record durably. The caller must hold the takeover lock.
func (r *record) write(dataDir string) error {
	next := *r
	next.Writes++
	file := make([]byte, slots*slotBytes)
	at := next.Writes % slots * slotBytes
	slot := file[at:][:slotBytes]
	n, err := binary.Encode(slot, binary.BigEndian, &next)
	if err != nil {
		return err
	}
	binary.BigEndian.PutUint32(slot[n:], crc32.ChecksumIEEE(slot[:n]))
	if path := datadir.KineRecord.In(dataDir); r.Writes == 0 {
		err = datadir.WriteFile(path, file)
	} else {
		err = overwrite(path, slot, at)
	}
	if err == nil {
		*r = next
	}
	return err
}

func overwrite(path string, data []byte, at int64) error {
	f, err := disk.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	if _, err = f.WriteAt(data, at); err == nil {
		err = f.Datasync()
	}
	return errors.Join(err, f.Close())
}

// The code below changes kine's file and the store's record. The file always comes first. If a crash left the record ahead of the file,
// the next start would take the file for an old copy that an operator has put back, and restore it.

// update calls fn in a transaction that gives the file its next stamp, and then records that stamp.
func (s *tableAndStore) update(ctx context.Context, fn func(*kinetable.Update) error) error {
	if err := s.claim(); err != nil {
		return err
	}
	r := &s.record
	var header kinetable.Header
	err := s.table.Update(ctx, s.marks, func(u *kinetable.Update) error {
		if u.ID != r.Stamp.ID {
			u.ID, u.Serial = r.Stamp.ID, 0
		}
		u.Serial++
		err := fn(u)
		header = u.Header
		return err
	})
	settled, unsettled := s.table.Settle(ctx) // after a failure too, to give the space of the WAL back
	s.walHeld = unsettled == nil && settled != kinetable.Emptied
	if err != nil {
		return err
	}
	s.marks = kinetable.Marks{Header: header, Shared: s.marks.Shared}
	r.Phase, r.Stamp.Serial, r.Off = statefile.Keeping, header.Serial, header.Off
	r.Stopped, r.MustRaise = false, false
	r.Revision = max(r.Revision, header.Revision)
	if header.Off != kinetable.NotOff {
		r.Phase = statefile.Off
	}
	s.noteSettled(settled)
	if err := r.write(s.dataDir()); err != nil {
		return err
	}
	return errors.Join(unsettled, s.moveIn(), s.removeNote())
}

// claim gives the store an ID for its stamps, unless it has one. A copy of the file from before then counts as another store's.
func (s *tableAndStore) claim() error {
	switch s.record.Phase {
	case statefile.Claimed, statefile.Keeping, statefile.Off:
		return nil
	}
	s.record.Record = statefile.Record{Phase: statefile.Claimed, Stamp: statefile.Stamp{ID: rand.Uint64() | 1}}
	return s.record.write(s.dataDir())
}

// settle finishes a checkpoint that a reader has held up. It also records another program's writes, so that a start after a crash does not
// take them for a restore.
func (s *tableAndStore) settle(ctx context.Context) error {
	before := s.record
	isSettled := before.Emptied && statFile(s.File) == before.File
	if isSettled || s.facts.Stamp != before.Stamp {
		return nil
	}
	settled, err := s.table.Settle(ctx)
	s.walHeld = err == nil && settled != kinetable.Emptied
	if s.noteSettled(settled); s.record == before {
		return err
	}
	return errors.Join(err, s.record.write(s.dataDir()))
}

// disownFile records that the store's last writes do not belong to any file: see completeFile.
func (s *tableAndStore) disownFile() error {
	if !s.hasStore || s.record.File.Inode == 0 {
		return nil
	}
	s.record.File.Inode = 0
	return s.record.write(s.dataDir())
}

// writeAgain is replaceFile for a start or a running server, with a warning.
func (s *tableAndStore) writeAgain(ctx context.Context, d statefile.Decision) error {
	if d.Why != "" {
		log := s.Logger.With("store", s.dataDir())
		if s.damage != nil {
			log = log.With("damage", s.damage)
		}
		log.Warn(s.File + " " + d.Why + ", so it is written again from the store")
	}
	return s.replaceFile(ctx)
}

// replaceFile sets kine's file aside, and puts one without rows in its place. That has the store's next stamp, so the Keeper fills it
// unless the rows were dropped for good. A crash leaves either file, with the meaning that it has.
func (s *tableAndStore) replaceFile(ctx context.Context) error {
	why := kinetable.OffByVariable
	droppedBeforeStamps := s.record.Stamp.Serial == 0 && s.facts.File == statefile.Dropped // only the file knows of that drop
	if s.record.Off == kinetable.OffByCommand || droppedBeforeStamps {
		why = kinetable.OffByCommand
	}
	suffix := replacedMark
	if s.facts.File == statefile.Damaged {
		suffix = damagedMark
	}
	if err := s.claim(); err != nil {
		return err
	}
	return s.putNewFile(ctx, suffix, func(table *kinetable.DB) error {
		return table.Update(ctx, kinetable.Marks{}, func(u *kinetable.Update) error {
			u.ID, u.Serial = s.record.Stamp.ID, max(s.record.Stamp.Serial, s.marks.Serial)+1
			// The next start raises the revision if the store lacks what the old file has.
			u.Revision = max(s.marks.Revision, s.status.Revision)
			if !s.marks.Written {
				u.Point = s.marks.Point
			}
			return u.TurnOff(why)
		})
	})
}

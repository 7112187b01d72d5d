package takeover

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io/fs"
	"os"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/move/kine/statefile"
	"github.com/keelson-io/keelson/internal/node/datadir"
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

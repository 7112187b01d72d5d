package takeover

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// This file compares kine's SQLite file with the note that the store keeps of it. See "A copy that is put back" in doc.go.

// note is what a store knows of kine's file. The zero value knows nothing.
type note struct {
	// Serial is the number that was last written into the file.
	Serial int64 `json:"serial"`
	// Serving is set from a start until a clean stop. The store may then be newer than a copy with the same Serial.
	Serving bool `json:"serving"`
	// Found lasts until Accept.
	Found finding `json:"found"`
	// File and Anchor were read after the Serial was written.
	File   fileState `json:"file"`
	Anchor string    `json:"anchor"`
}

// finding is the result of a comparison. The higher one counts.
type finding int

const (
	untouched finding = iota
	// changed: the file may be a copy, or a program such as VACUUM has written it.
	changed
	// putBack: the file is a copy from an earlier moment.
	putBack
)

type fileState struct {
	Inode    uint64 `json:"inode"`
	Modified int64  `json:"modified"`
	// Changes and Schema are counters in SQLite's header. They only grow, and SQLite begins them anew in a copy that it makes.
	Changes uint32 `json:"changes"`
	Schema  uint32 `json:"schema"`
}

func stateOfInfo(info fs.FileInfo) fileState {
	return fileState{Inode: info.Sys().(*syscall.Stat_t).Ino, Modified: info.ModTime().UnixNano()}
}

// readState must not run while this process has the database open: closing a file drops SQLite's locks.
func readState(path string) (fileState, error) {
	f, err := os.Open(path)
	if err != nil {
		return fileState{}, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return fileState{}, err
	}
	const changesAt, schemaAt = 24, 40
	var header [100]byte
	if _, err := f.ReadAt(header[:], 0); err != nil {
		return fileState{}, err
	}
	state := stateOfInfo(info)
	state.Changes = binary.BigEndian.Uint32(header[changesAt:])
	state.Schema = binary.BigEndian.Uint32(header[schemaAt:])
	return state, disk.SyncFile(f) // SQLite may leave the time unsynced, and a power cut would then change it
}

// dirFingerprint returns a text that changes when the store's directory is copied or put back.
// Without a birth time, chown and chmod change it too.
func dirFingerprint(file string) string {
	path := notePath(file, datadir.KineAnchor)
	var st unix.Stat_t
	if unix.Stat(path, &st) != nil {
		return ""
	}
	if born := birthTime(path); born != 0 {
		return fmt.Sprint(st.Ino, " ", born, " ", st.Mtim.Nano())
	}
	return fmt.Sprint(st.Ino, " ", st.Ctim.Nano())
}

// notePath returns a path beside the store's database. So a restore that replaces the folder member begins without a note.
func notePath(file string, note datadir.File) string { return note.In(file + Suffix) }

// readNote returns the zero note if there is none, or if it cannot be read: a note must not keep sound data from being served.
func readNote(file string) (n note, err error) {
	data, err := os.ReadFile(notePath(file, datadir.KineNote))
	if errors.Is(err, fs.ErrNotExist) {
		return note{}, nil
	}
	if err == nil {
		err = json.Unmarshal(data, &n)
	}
	if err != nil {
		return note{}, err
	}
	return n, nil
}

// compareFile returns the store's note, with what has happened to kine's file since.
func (s *tableAndStore) compareFile(ctx context.Context) (note, error) {
	n, err := readNote(s.File)
	if err != nil {
		s.Logger.Warn("the store's note is unreadable, so a copy of kine's file may go unnoticed", "error", err)
	}
	if n.Serial == 0 || !s.status.Exists {
		return n, nil
	}
	serial, err := s.table.Serial(ctx)
	if err != nil {
		return n, err
	}
	switch {
	case serial < n.Serial:
		n.Found = putBack
	case serial > n.Serial, !n.Serving, dirFingerprint(s.File) != n.Anchor:
		// A note was interrupted, the file is as new as the store, or the store itself is a copy.
	default:
		now, err := readState(s.File)
		switch {
		case err != nil:
			return n, err
		case now.Inode != n.File.Inode, now.Changes < n.File.Changes, now.Schema < n.File.Schema:
			n.Found = putBack
		case now != n.File:
			n.Found = max(n.Found, changed)
		}
	}
	return n, nil
}

// advanceSerial writes the next serial number into kine's file, and then into the store's note. A crash between the two refuses no start.
func (s *tableAndStore) advanceSerial(ctx context.Context, n note) error {
	serial, err := s.table.Serial(ctx)
	if err != nil {
		return err
	}
	n.Serial = max(n.Serial, serial) + 1
	if err := s.table.SetSerial(ctx, n.Serial); err != nil {
		return err
	}
	if n.File, err = readState(s.File); err != nil {
		return err
	}
	if err := datadir.WriteFile(notePath(s.File, datadir.KineAnchor), nil); err != nil {
		return err
	}
	n.Anchor = dirFingerprint(s.File)
	data, err := json.Marshal(n)
	if err != nil {
		return err
	}
	return datadir.WriteFile(notePath(s.File, datadir.KineNote), data)
}

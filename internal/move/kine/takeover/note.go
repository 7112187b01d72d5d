package takeover

import (
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

// This file reads the note that release 0.5 keeps of kine's file. The note shows whether a file of that release is an old copy.
//
// Each start and each stop of 0.5 writes a higher serial number into the file, and then into the note. A file with a lower number is an
// old copy. Until a clean stop, a copy from the present run has the right number. So the note also has the file's inode and header.

type note struct {
	// Serial is the number that was last written into the file.
	Serial int64 `json:"serial"`
	// Serving is set from a start until a clean stop.
	Serving bool `json:"serving"`
	// Found is foundPutBack if 0.5 has found a copy that nobody has accepted.
	Found int `json:"found"`
	// File and Anchor were read after the Serial was written.
	File   notedFile `json:"file"`
	Anchor string    `json:"anchor"`
}

const foundPutBack = 2

type notedFile struct {
	Inode uint64 `json:"inode"`
	// Changes and Schema are counters in SQLite's header. They only grow, and SQLite begins them anew in a copy that it makes.
	Changes uint32 `json:"changes"`
	Schema  uint32 `json:"schema"`
	// InWALMode is from the header too. A file that is not in that mode has no WAL of its own.
	InWALMode bool `json:"-"`
}

// readNoted must not run while this process has the database open: closing a file drops SQLite's locks.
func readNoted(path string) (notedFile, error) {
	f, err := os.Open(path)
	if err != nil {
		return notedFile{}, err
	}
	defer f.Close()
	const modeAt, changesAt, schemaAt, walMode = 19, 24, 40, 2
	var header [100]byte
	if _, err = f.ReadAt(header[:], 0); err == nil && !bytes.HasPrefix(header[:], []byte("SQLite format 3\x00")) {
		err = kinetable.ErrDamaged
	}
	return notedFile{statFile(path).Inode, binary.BigEndian.Uint32(header[changesAt:]), binary.BigEndian.Uint32(header[schemaAt:]), header[modeAt] == walMode}, err
}

// dirFingerprint returns a text that changes when the store's directory is copied or put back.
// Without a birth time, chown and chmod change it too.
func dirFingerprint(dataDir string) string {
	path := datadir.KineAnchor.In(dataDir)
	var st unix.Stat_t
	if unix.Stat(path, &st) != nil {
		return ""
	}
	if born := birthTime(path); born != 0 {
		return fmt.Sprint(st.Ino, " ", born, " ", st.Mtim.Nano())
	}
	return fmt.Sprint(st.Ino, " ", st.Ctim.Nano())
}

// isOldCopy reports whether the note proves that kine's file was put back.
func (s *tableAndStore) isOldCopy(ctx context.Context) (bool, error) {
	var n note
	data, err := os.ReadFile(datadir.KineNote.In(s.dataDir()))
	if err == nil {
		err = json.Unmarshal(data, &n)
	}
	if err != nil { // a note must not keep sound data from being served
		s.Logger.Warn("the store's note is unreadable, so a copy of kine's file may go unnoticed", "error", err)
		return false, nil
	}
	if n.Found == foundPutBack || n.Serial == 0 || !s.status.Exists {
		return n.Found == foundPutBack, nil
	}
	serial, err := s.table.Serial(ctx)
	if err != nil || serial != n.Serial {
		return err == nil && serial < n.Serial, err
	}
	if !n.Serving || dirFingerprint(s.dataDir()) != n.Anchor { // the file is as new as the store, or the store itself is a copy
		return false, nil
	}
	now, err := readNoted(s.File)
	countersWentBack := now.Changes < n.File.Changes || now.Schema < n.File.Schema
	return err == nil && (now.Inode != n.File.Inode || countersWentBack), err
}

func (s *tableAndStore) removeNote() error {
	if !s.facts.HasNote {
		return nil
	}
	return errors.Join(datadir.Remove(datadir.KineNote.In(s.dataDir())), datadir.Remove(datadir.KineAnchor.In(s.dataDir())))
}

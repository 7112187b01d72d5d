package datastore

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/server/config"
)

// A member has small files beside its database and its Raft log. They belong to those data: they move with them, hold under any flags,
// and must never reach the next store in the same directories.

// The notes in <data directory>/member.
const (
	// Removed marks the data of a former member.
	Removed = "removed"
	// Superseded marks the data of a history that serves no more.
	Superseded = "superseded"
	// Recovering keeps an accepted order to recover across a crash.
	Recovering = "recovering"
	// Alone marks the result of "keelson restore --alone", until the log has a wanted size. A new meaning needs a new name.
	Alone = "alone-v1"
)

// NoteIn returns the path of a note.
func NoteIn(dataDir, name string) string { return filepath.Join(dataDir, "member", name) }

// WhyWithheld says which note forbids serving the data as they are. It returns "" if none does.
func WhyWithheld(dataDir string) (string, error) {
	for _, note := range []struct{ name, meaning string }{
		{Removed, "was removed from its cluster"},
		{Recovering, "has not finished keelson member recover"},
		{Superseded, "is superseded: its cluster has gone on with another history"},
	} {
		path := NoteIn(dataDir, note.name)
		switch _, err := os.Lstat(path); {
		case err == nil:
			return fmt.Sprintf("%s says that this member %s", path, note.meaning), nil
		case !errors.Is(err, fs.ErrNotExist):
			return "", err
		}
	}
	return "", nil
}

// RaftSuffixes returns what the Raft driver appends to the name of its directory, for the state that it keeps beside that directory.
func RaftSuffixes() []string { return []string{".old", ".forcing", ".pact"} }

// RemoveStrayFiles removes the side files of a store whose database and Raft log are both gone. Call it before a new store is made.
func RemoveStrayFiles(o config.Options) error {
	if _, err := os.Lstat(DatabaseIn(o.DataDir)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	dir, err := FindRaftDir(o)
	if err != nil {
		return err
	}
	if has, err := raft.HasRaftLog(dir); has || err != nil {
		return err
	}
	var paths []string
	for _, suffix := range RaftSuffixes() {
		paths = append(paths, dir+suffix)
	}
	for _, name := range []string{Recovering, Alone} { // the other notes only keep a server from serving
		paths = append(paths, NoteIn(o.DataDir, name))
	}
	for _, path := range paths {
		if _, err := os.Lstat(path); errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err := errors.Join(disk.RemoveFile(path), syncdir.Strict(filepath.Dir(path))); err != nil {
			return fmt.Errorf("remove a file of an earlier store: %w", err)
		}
	}
	return nil
}

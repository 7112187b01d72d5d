package datadir

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
)

// Contents is what a start must know of a member's directories.
type Contents struct {
	Dirs
	// RaftPath is the result of FindRaftDir.
	RaftPath string
	// Files has the database, the Raft log and the notes on their state, as far as they exist. Its only stray file can be Called.
	Files []File
}

// Has reports whether Files has f.
func (c Contents) Has(f File) bool { return slices.Contains(c.Files, f) }

// Inspect looks at a member's directories, which may be missing. It changes nothing.
func (d Dirs) Inspect() (Contents, error) {
	c := Contents{Dirs: d}
	hasDatabase, err := Exists(Database.In(d.DataDir))
	if err != nil {
		return c, fmt.Errorf("read the data directory: %w", err)
	}
	var hasRaftLog bool
	if c.RaftPath, hasRaftLog, err = d.findRaftLog(); err != nil {
		return c, fmt.Errorf("look for the Raft log: %w", err)
	}
	if hasDatabase {
		c.Files = append(c.Files, Database)
	}
	if hasRaftLog {
		c.Files = append(c.Files, RaftLog)
	}
	for _, f := range []File{Removed, Superseded, Recovering, Alone, Forcing, Pact, Called} {
		there, err := Exists(d.path(f, c.RaftPath))
		if err != nil {
			return c, fmt.Errorf("read the data directory: %w", err)
		}
		// A note that has outlived its store must not steer the next one. Called is the exception: it is written without a store too.
		leftOver := !hasDatabase && !hasRaftLog && f.fate&stray != 0 && f != Called
		if there && !leftOver {
			c.Files = append(c.Files, f)
		}
	}
	return c, nil
}

// WhyWithheld says which note forbids serving the data as they are. It returns "" if none does.
func (c Contents) WhyWithheld() string {
	for _, note := range []struct {
		file    File
		meaning string
	}{
		{Removed, "was removed from its cluster"},
		{Recovering, "has not finished keelson member recover"},
		{Superseded, "is superseded: its cluster has continued without it, and their data has diverged"},
	} {
		if c.Has(note.file) {
			return fmt.Sprintf("%s says that this member %s", note.file.In(c.DataDir), note.meaning)
		}
	}
	return ""
}

// Exists reports whether a path exists. It fails if the path cannot be checked, so that unreadable data are not mistaken for an empty store.
func Exists(path string) (bool, error) {
	_, err := os.Lstat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil, err
}

// HasRaftLog reports whether dir contains a Raft log.
func HasRaftLog(dir string) (bool, error) {
	if entries, err := os.ReadDir(dir); err == nil && len(entries) == 0 {
		return false, nil
	}
	there, err := Exists(dir)
	old, oldErr := Exists(oldRaftLog.Beside(dir))
	return there || old, cmp.Or(err, oldErr)
}

// FindRaftDir returns the directory of an existing store's Raft log. Usually that is RaftDir. The exception is a store that was
// created without a Raft log and got one later: its Raft log is in the data directory, even if --wal-dir is set.
// Such a store ignores --wal-dir because it has never used that directory, which might be on a temporary disk.
func (d Dirs) FindRaftDir() (string, error) {
	dir, _, err := d.findRaftLog()
	return dir, err
}

func (d Dirs) findRaftLog() (dir string, there bool, err error) {
	for _, dir := range []string{d.RaftDir(), Dirs{DataDir: d.DataDir}.RaftDir()} {
		if there, err := HasRaftLog(dir); there || err != nil {
			return dir, there, err
		}
	}
	return d.RaftDir(), false, nil
}

package raft

import (
	"crypto/sha256"
	"fmt"
	"io/fs"
	"os"
	"testing"
)

// After a kill, a read-only Open finds every acknowledged write and changes no file.
func TestReadOnlyOpenAfterKill(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	c.put(10)
	end := c.put(10)
	// Copying the files of a running server simulates a kill.
	dir := copied(t, c.dirs[1])
	c.dirs[2] = dir
	before := files(t, dir)
	o := c.options(2)
	o.Database.ReadOnly = true
	l, err := Open(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	if got := l.Known().End; got != end {
		t.Errorf("the log ends at %v, want %v", got, end)
	}
	if err := l.Close(); err != nil {
		t.Error(err)
	}
	if after := files(t, dir); after != before {
		t.Errorf("the files were\n%s\nand are\n%s", before, after)
	}
}

// files lists the files under dir with their sizes and hashes.
func files(t *testing.T, dir string) (list string) {
	t.Helper()
	err := fs.WalkDir(os.DirFS(dir), ".", func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		data, err := fs.ReadFile(os.DirFS(dir), path)
		list += fmt.Sprintf("%s %d %x\n", path, len(data), sha256.Sum256(data))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return list
}

package kinetable

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
)

func oneRow(add func(*Change) error) error {
	return add(&Change{ID: 2, Name: "k", Created: true, Value: []byte("v")})
}

// TestFillFile checks that Fill refuses an existing database and leftover journal files.
func TestFillFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "state.db")
	for _, suffix := range []string{"", "-wal", "-journal", "-shm"} {
		if err := os.WriteFile(path+suffix, nil, 0o600); err != nil {
			t.Fatal(err)
		}
		if err := Fill(t.Context(), SQLite, path, oneRow); !errors.Is(err, ErrExists) {
			t.Errorf("with state.db%s: got %v, want ErrExists", suffix, err)
		}
		if err := os.Remove(path + suffix); err != nil {
			t.Fatal(err)
		}
	}
	// Fill must succeed even if a killed process left its temporary file behind.
	if err := os.WriteFile(path+unfinished, []byte("SQLite format 3"), 0o600); err != nil {
		t.Fatal(err)
	}
	if err := Fill(t.Context(), SQLite, path, oneRow); err != nil {
		t.Fatal(err)
	}
	var got []Change
	db, err := Open(t.Context(), SQLite, path)
	if err == nil {
		err = errors.Join(db.All(t.Context(), func(c *Change) error { got = append(got, *c); return nil }), db.Close())
	}
	if err != nil || len(got) != 1 || got[0].ID != 2 || got[0].Name != "k" {
		t.Errorf("got rows %+v, %v; want k at id 2", got, err)
	}
	if left, err := os.ReadDir(filepath.Dir(path)); err != nil || len(left) != 1 {
		t.Errorf("got files %v, %v; want one", left, err)
	}
}

func TestFailedFillLeavesNoFiles(t *testing.T) {
	path, failed := filepath.Join(t.TempDir(), "state.db"), errors.New("failed")
	err := Fill(t.Context(), SQLite, path, func(add func(*Change) error) error { return errors.Join(oneRow(add), failed) })
	if left, listed := os.ReadDir(filepath.Dir(path)); !errors.Is(err, failed) || listed != nil || len(left) != 0 {
		t.Errorf("got %v and files %v, %v; want the callback's error and no files", err, left, listed)
	}
}

// TestReadLeavesDatabaseUsable checks that kine can still open a WAL-mode database after Keelson has read it. Any -wal and -shm
// files that remain must belong to the database's owner, and the WAL must be empty.
func TestReadLeavesDatabaseUsable(t *testing.T) {
	path := filepath.Join(t.TempDir(), "state.db")
	if err := Fill(t.Context(), SQLite, path, oneRow); err != nil {
		t.Fatal(err)
	}
	d, err := open(t.Context(), SQLite, sqliteURI(path, "mode=rw&_journal_mode=WAL"))
	if err == nil {
		_, err = d.db.ExecContext(t.Context(), `UPDATE kine SET lease = 1`)
		err = errors.Join(err, d.Close())
	}
	if err == nil && os.Geteuid() == 0 {
		err = os.Chown(path, 65534, 65534)
	}
	if err != nil {
		t.Fatal(err)
	}
	before := contents(t, path)
	db, err := Open(t.Context(), SQLite, path)
	if err == nil {
		err = errors.Join(db.All(t.Context(), func(*Change) error { return nil }), db.Close())
	}
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(contents(t, path), before) {
		t.Error("reading has changed the database")
	}
	owner := ownerOf(t, path)
	for _, suffix := range []string{"-wal", "-shm"} {
		info, err := os.Stat(path + suffix)
		if errors.Is(err, os.ErrNotExist) {
			continue
		}
		if err != nil || ownerOf(t, path+suffix) != owner || suffix == "-wal" && info.Size() > 0 {
			t.Errorf("%s: got %v, %v, owner %d; want owner %d", suffix, info, err, ownerOf(t, path+suffix), owner)
		}
	}
}

func contents(t *testing.T, path string) []byte {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func ownerOf(t *testing.T, path string) uint32 {
	t.Helper()
	var s syscall.Stat_t
	if err := syscall.Stat(path, &s); err != nil {
		t.Fatal(err)
	}
	return s.Uid
}

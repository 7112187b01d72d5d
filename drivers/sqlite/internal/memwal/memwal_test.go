package memwal_test

import (
	"bytes"
	"database/sql"
	"os"
	"path/filepath"
	"testing"

	_ "github.com/mattn/go-sqlite3" // SQLite itself

	"github.com/keelson-io/keelson/drivers/sqlite/internal/memwal"
)

// open makes a database in WAL mode and opens it, with its write-ahead log in memory.
func open(t *testing.T) (path string, db *sql.DB, wal *memwal.WAL) {
	t.Helper()
	path = filepath.Join(t.TempDir(), "x.db")
	plain, err := sql.Open("sqlite3", "file:"+path)
	if err != nil {
		t.Fatal(err)
	}
	exec(t, plain, "PRAGMA journal_mode=WAL", "CREATE TABLE t (a)", "INSERT INTO t VALUES ('old')")
	if err := plain.Close(); err != nil {
		t.Fatal(err)
	}
	vfs, err := memwal.Register("unix-excl")
	if err != nil {
		t.Fatal(err)
	}
	if again, err := memwal.Register("unix-excl"); err != nil || again != vfs {
		t.Fatalf("a second registration gives %q, %v, want %q", again, err, vfs)
	}
	if wal, err = memwal.New(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(wal.Free)
	if db, err = sql.Open("sqlite3", "file:"+path+"?vfs="+vfs+"&"+memwal.Param+"="+wal.ID()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	return path, db, wal
}

func exec(t *testing.T, db *sql.DB, statements ...string) {
	t.Helper()
	for _, s := range statements {
		if _, err := db.Exec(s); err != nil {
			t.Fatalf("%s: %v", s, err)
		}
	}
}

func read(t *testing.T, path string) []byte {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return data
}

// SQLite cannot write the database, either in a checkpoint or on close. It also creates no other file.
func TestNothingIsWritten(t *testing.T) {
	path, db, wal := open(t)
	before := read(t, path)
	// Write more than one chunk of memory.
	exec(t, db, "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i+1 FROM n WHERE i < 1000) INSERT INTO t SELECT randomblob(1000) FROM n")
	if wal.Size() < 1000*1000 {
		t.Errorf("the write-ahead log has %d bytes", wal.Size())
	}
	for _, mode := range []string{"PASSIVE", "FULL", "TRUNCATE"} {
		if _, err := db.Exec("PRAGMA wal_checkpoint(" + mode + ")"); err == nil {
			t.Errorf("a checkpoint (%s) succeeds", mode)
		}
	}
	var n int
	if err := db.QueryRow("SELECT count(*) FROM t").Scan(&n); err != nil || n != 1001 {
		t.Errorf("got %d rows, error %v, want 1001 rows", n, err)
	}
	if err := db.Close(); err != nil {
		t.Error(err)
	}
	if !bytes.Equal(read(t, path), before) {
		t.Error("the database has changed")
	}
	if names, err := filepath.Glob(path + "?*"); err != nil || len(names) > 0 {
		t.Errorf("files beside the database: got %q, error %v, want none", names, err)
	}
}

// Inside Settle, a checkpoint succeeds without writing, and the WAL is reset.
func TestSettle(t *testing.T) {
	path, db, wal := open(t)
	db.SetMaxOpenConns(1)
	exec(t, db, "PRAGMA journal_size_limit=0", "INSERT INTO t VALUES (zeroblob(1000000))")
	before := read(t, path)
	if err := wal.Settle(func() error {
		_, err := db.Exec("PRAGMA wal_checkpoint(PASSIVE)")
		return err
	}); err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(read(t, path), before) {
		t.Error("the database has changed")
	}
	if _, err := db.Exec("PRAGMA wal_checkpoint(PASSIVE)"); err != nil {
		t.Errorf("a checkpoint after Settle: got %v, want success with nothing to write", err)
	}
	exec(t, db, "PRAGMA user_version=1")
	if wal.Size() > 20000 {
		t.Errorf("the write-ahead log still has %d bytes", wal.Size())
	}
}

func TestRegisterWithoutParent(t *testing.T) {
	if name, err := memwal.Register("nowhere"); err == nil {
		t.Fatalf("registered VFS %q for a missing parent", name)
	}
}

// A new connection does not roll back an existing journal.
func TestJournalIsHidden(t *testing.T) {
	path, db, _ := open(t)
	if err := os.WriteFile(path+"-journal", []byte("\xd9\xd5\x05\xf9\x20\xa1\x63\xd7 and more"), 0o600); err != nil {
		t.Fatal(err)
	}
	var a string
	if err := db.QueryRow("SELECT a FROM t").Scan(&a); err != nil || a != "old" {
		t.Errorf("got row %q, error %v, want the old row", a, err)
	}
	if len(read(t, path+"-journal")) == 0 {
		t.Error("the journal has changed")
	}
}

// Frames follows commits, rollbacks and checkpoints, and does not need a recent SQLite for that.
func TestFrames(t *testing.T) {
	_, db, wal := open(t)
	db.SetMaxOpenConns(1)
	expect := func(when string, wantFrames, wantCopied int64) {
		t.Helper()
		if frames, copied, err := wal.Frames(); err != nil || frames != wantFrames || copied != wantCopied {
			t.Errorf("%s: got %d frames, %d copied, error %v; want %d and %d", when, frames, copied, err, wantFrames, wantCopied)
		}
	}
	exec(t, db, "SELECT count(*) FROM t")
	expect("at first", 0, 0)
	exec(t, db, "PRAGMA user_version=1", "PRAGMA user_version=2")
	expect("after two commits", 2, 0)
	exec(t, db, "PRAGMA cache_size=1", "BEGIN", "INSERT INTO t VALUES (zeroblob(1000000))", "ROLLBACK")
	expect("after a rollback of spilled pages", 2, 0)
	_ = wal.Settle(func() error { exec(t, db, "PRAGMA wal_checkpoint(PASSIVE)"); return nil })
	expect("after a checkpoint", 2, 2)
	exec(t, db, "PRAGMA user_version=3")
	expect("after a restart of the log", 1, 0)
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	if _, _, err := wal.Frames(); err == nil {
		t.Error("Frames succeeds without a connection")
	}
}

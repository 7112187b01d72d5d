package kine

import (
	"database/sql"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
)

// shell runs a script in the directory of kine's file.
func (m *machine) shell(script string) {
	m.t.Helper()
	cmd := exec.CommandContext(m.t.Context(), "sh", "-ec", script)
	cmd.Dir = filepath.Dir(string(m.file))
	if out, err := cmd.CombinedOutput(); err != nil {
		m.t.Fatalf("%s: %v\n%s", script, err, out)
	}
}

// stoppedWithKey returns a machine on which Keelson has written /r/a, and has stopped.
func stoppedWithKey(t *testing.T) (m *machine, revision int64) {
	m = newMachine(t)
	keelson := m.keelson()
	revision = etcdtest.Create(t, keelson.client(), "/r/a", "v")
	keelson.stop()
	return m, revision
}

// The copy hides kine's writes, but clients have seen their revisions.
func TestCopyPutBackAfterKine(t *testing.T) {
	t.Parallel()
	for _, putBack := range []string{"cp copy state.db", "cp -p copy state.db", "mv copy state.db", "cp copy state.db # beside Litestream"} {
		t.Run(putBack, func(t *testing.T) {
			m, _ := stoppedWithKey(t)
			if strings.Contains(putBack, "Litestream") {
				db := m.connect()
				_, err := db.Exec("CREATE TABLE _litestream_seq (id INTEGER PRIMARY KEY)")
				assert.OK(t, err, db.Close())
				keelson := m.keelson()
				keelson.await(ready)
				keelson.stop()
			}
			m.shell("cp -p state.db copy")
			kine := m.kine()
			seen := etcdtest.Create(t, kine.client(), "/r/kine", "v")
			kine.stop()
			m.shell("rm -f state.db-wal state.db-shm; " + putBack)
			c := m.keelson().client()
			assert.Equal(t, names(t, c), "/r/a")
			wantAbove(t, revision(t, c), seen)
			wantCompacted(t, c, seen)
			// A chown can look the same, so no copy of the store may pile up.
			m.shell("test ! -e state.db.keelson-replaced-*")
		})
	}
}

// k0s changes the file's owner before each start.
func TestOrdinaryStartKeepsRevision(t *testing.T) {
	t.Parallel()
	m, want := stoppedWithKey(t)
	for _, script := range []string{"chown $(id -u) . state.db", "cp state.db copy", "mkdir x; cp -r state.db* x; rm -r state.db*; mv x/* ."} {
		m.shell(script)
		keelson := m.keelson()
		assert.Equal(t, revision(t, keelson.client()), want)
		keelson.stop()
	}
}

// SQLite appends kine's writes to a WAL that a reader has made Keelson leave behind.
func TestKineAppendsToKeelsonsWAL(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	keelson := m.keelson()
	etcdtest.Create(t, keelson.client(), "/r/a", "v")
	assert.OK(t, m.connect().QueryRow("SELECT count(*) FROM kine").Scan(new(int)))
	keelson.stop()
	m = m.copyDirectory() // as if the reader were killed too
	m.args[0] += "&_kine_disable_compact_wal_checkpoint&_kine_disable_startup_vacuum"
	kine := m.kine()
	etcdtest.Create(t, kine.client(), "/r/kine", "v")
	kine.signal(syscall.SIGKILL)
	assert.Equal(t, names(t, m.copyDirectory().keelson().client()), "/r/a /r/kine")
}

func (m *machine) copyDirectory() *machine {
	copied := newMachine(m.t)
	m.shell("cp -r . " + filepath.Dir(string(copied.file)))
	return copied
}

func (m *machine) connect() *sql.DB {
	db, err := sql.Open("sqlite3", string(m.file)+"?_txlock=immediate&_busy_timeout=30000")
	assert.OK(m.t, err, db.Ping())
	m.t.Cleanup(func() { db.Close() })
	return db
}

// A connection that opens the file after a crash reads pages from the WAL, so only SQLite may empty that.
func TestStartBesideIdleConnection(t *testing.T) {
	t.Parallel()
	m, _ := stoppedWithKey(t)
	keelson := m.keelson()
	keelson.await(ready)
	keelson.signal(syscall.SIGKILL)
	m = m.copyDirectory()
	assert.OK(t, m.connect().QueryRow("SELECT count(*) FROM kine").Scan(new(int)))
	assert.Equal(t, names(t, m.keelson().client()), "/r/a")
}

// Litestream holds the write lock during a snapshot.
func TestStartAndStopWaitForWriter(t *testing.T) {
	t.Parallel()
	m, _ := stoppedWithKey(t)
	holder := fmt.Sprintf("(process %d) has the file open", os.Getpid())
	db := m.connect()
	tx, err := db.Begin()
	assert.OK(t, err)
	keelson := m.keelson()
	keelson.await(holder)
	assert.OK(t, tx.Rollback())
	etcdtest.Create(t, keelson.client(), "/r/b", "v")
	keelson.signal(syscall.SIGKILL)

	keelson = m.keelson()
	keelson.await(ready)
	tx, err = db.Begin()
	assert.OK(t, err)
	assert.OK(t, keelson.Signal(syscall.SIGTERM))
	keelson.await("waiting for it to stop")
	assert.OK(t, tx.Rollback())
	keelson.exits(0, holder)
	assert.OK(t, db.Close())
	assert.Equal(t, names(t, m.kine().client()), "/r/a /r/b")
}

func TestTakeoverWaitsForKine(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	kine := m.kine()
	c := kine.client()
	keelson := m.keelson()
	keelson.await(fmt.Sprintf("kine (process %d) has", kine.Pid()))
	etcdtest.Create(t, c, "/r/a", "v")
	kine.stop()
	assert.Equal(t, names(t, keelson.client()), "/r/a")
}

// k3s's --cluster-init renames the file while kine runs.
func TestRenamedFileNamesRelease(t *testing.T) {
	t.Parallel()
	m, _ := stoppedWithKey(t)
	keelson := m.keelson()
	keelson.await(ready)
	m.shell("mv state.db state.db.migrated")
	keelson.stop()
	migrated := m.file + ".migrated"
	keelson.await("keelson kine release --endpoint sqlite://" + string(migrated))
	keelsonCommand(t, "kine", "release", "--endpoint", "sqlite://"+string(migrated)).exits(0, "continues at revision")
	assert.Equal(t, names(t, machineWith(t, migrated).kine().client()), "/r/a")
}

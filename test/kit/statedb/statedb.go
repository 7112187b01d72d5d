// Package statedb does to kine's SQLite file what the tools of kine's hosts do. It knows nothing of Keelson.
//
// A process loses its SQLite locks on a file when it closes any descriptor of that file. So a test must not call Copy while it holds
// the file with Follow.
package statedb

import (
	"bytes"
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"testing"

	"github.com/mattn/go-sqlite3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// File is the path of kine's SQLite file, or of a copy.
type File string

// endings name the files of one database.
var endings = []string{"", "-wal", "-shm"}

// use calls fn with a connection. The parameters are those of an SQLite URI.
func (f File) use(ctx context.Context, parameters string, fn func(*sql.Conn) error) error {
	db, err := sql.Open("sqlite3", "file:"+string(f)+"?"+parameters)
	if err != nil {
		return err
	}
	defer db.Close()
	conn, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	return fn(conn)
}

func (f File) exec(ctx context.Context, parameters, statement string, args ...any) error {
	return f.use(ctx, parameters, func(c *sql.Conn) error {
		_, err := c.ExecContext(ctx, statement, args...)
		return err
	})
}

func (f File) revision(ctx context.Context, parameters string) (revision int64, _ error) {
	err := f.use(ctx, parameters, func(c *sql.Conn) error {
		return c.QueryRowContext(ctx, "SELECT seq FROM SQLITE_SEQUENCE WHERE name = 'kine'").Scan(&revision)
	})
	return revision, err
}

// A Tool copies a database to a new path.
type Tool func(ctx context.Context, from, to File) error

// VacuumInto is the tool of k0s backup.
func VacuumInto(ctx context.Context, from, to File) error {
	return from.exec(ctx, "mode=ro", "VACUUM INTO ?", string(to))
}

// BackupAPI is the tool of "sqlite3 .backup".
func BackupAPI(ctx context.Context, from, to File) error {
	return from.use(ctx, "mode=rw", func(source *sql.Conn) error {
		return to.use(ctx, "mode=rwc", func(target *sql.Conn) error {
			return source.Raw(func(s any) error {
				return target.Raw(func(t any) error { return backUp(s.(*sqlite3.SQLiteConn), t.(*sqlite3.SQLiteConn)) })
			})
		})
	})
}

func backUp(source, target *sqlite3.SQLiteConn) error {
	b, err := target.Backup("main", source, "main")
	if err != nil {
		return err
	}
	const allPages = -1
	done, err := b.Step(allPages)
	if err == nil && !done {
		err = errors.New("the database is locked")
	}
	return errors.Join(err, b.Finish())
}

var errChanging = errors.New("the file is changing")

// Copy reads only the main file, as cp does. It discards a copy that may overlap a checkpoint, which can tear any SQLite file.
func Copy(_ context.Context, from, to File) error {
	data, err := os.ReadFile(string(from))
	if err != nil {
		return err
	}
	// SQLite's WAL index has the number of frames in the WAL, and the number of those that the main file has.
	const framesAt, movedAt = 16, 96
	if index, _ := os.ReadFile(string(from) + "-shm"); len(index) >= movedAt+4 && !bytes.Equal(index[framesAt:][:4], index[movedAt:][:4]) {
		return errChanging
	}
	if again, err := os.ReadFile(string(from)); err != nil || !bytes.Equal(again, data) {
		return cmp.Or(err, errChanging)
	}
	return os.WriteFile(string(to), data, 0o600)
}

// AwaitCopy makes copies with a tool until one has the revision, and returns that copy. The tool must not fail, as a host does not retry.
func (f File) AwaitCopy(t testing.TB, tool Tool, revision int64) File {
	t.Helper()
	copied := File(filepath.Join(t.TempDir(), "copy.db"))
	await.Success(t, fmt.Sprint("a copy with revision ", revision), func(ctx context.Context) error {
		copied.Remove(t)
		err := tool(ctx, f, copied)
		if errors.Is(err, errChanging) {
			return err
		}
		assert.OK(t, err)
		got, err := copied.revision(ctx, "immutable=1")
		assert.OK(t, err)
		if got < revision {
			return fmt.Errorf("the copy has revision %d", got)
		}
		return nil
	})
	return copied
}

// Remove removes the database, if it exists.
func (f File) Remove(t testing.TB) {
	t.Helper()
	for _, ending := range endings {
		assert.OK(t, os.RemoveAll(string(f)+ending))
	}
}

// Overwrite writes a copy over the main file, as cp and k0s restore do. It creates a missing directory.
func (f File) Overwrite(t testing.TB, copied File) {
	t.Helper()
	data, err := os.ReadFile(string(copied))
	assert.OK(t, err, os.MkdirAll(filepath.Dir(string(f)), 0o700))
	assert.OK(t, os.WriteFile(string(f), data, 0o600))
}

// RemoveDirectory removes the file's directory, as k0s reset does.
func (f File) RemoveDirectory(t testing.TB) {
	t.Helper()
	assert.OK(t, os.RemoveAll(filepath.Dir(string(f))))
}

// Exists reports whether the main file exists.
func (f File) Exists() bool {
	_, err := os.Stat(string(f))
	return err == nil
}

// vclusterParameters are those with which vCluster opens the file.
const vclusterParameters = "_journal=WAL&cache=shared&_busy_timeout=30000&_txlock=immediate"

// ReplaceAsVCluster does the first part of vCluster's restore. It moves the database away, lets kine create a new one, and sets that
// one's revision above the old one's. The function runKine must start kine and kill it. vCluster then starts kine again, puts the keys
// and compacts.
//
// ReplaceAsVCluster returns the revision that it has set, and vCluster's way back after a failure.
func (f File) ReplaceAsVCluster(t testing.TB, runKine func()) (revision int64, revert func()) {
	t.Helper()
	move := func(from, to string) {
		for _, ending := range endings {
			if err := os.Rename(string(f)+ending+from, string(f)+ending+to); !errors.Is(err, fs.ErrNotExist) {
				assert.OK(t, err)
			}
		}
	}
	revision, err := f.revision(await.Context(t), vclusterParameters)
	assert.OK(t, err)
	revision += 1000
	move("", ".backup")
	runKine()
	assert.OK(t, f.exec(await.Context(t), vclusterParameters, "UPDATE SQLITE_SEQUENCE SET seq = ? WHERE name = 'kine'", revision))
	return revision, func() {
		f.Remove(t)
		move(".backup", "")
	}
}

// Follow does what Litestream does to a database: it writes to a table of its own, and holds a read transaction. No checkpoint can pass
// that transaction until stop is called, or the test ends.
func (f File) Follow(t testing.TB) (stop func()) {
	t.Helper()
	db, err := sql.Open("sqlite3", "file:"+string(f)+"?mode=rw&_journal=WAL&_busy_timeout=30000")
	assert.OK(t, err)
	_, err = db.Exec(`CREATE TABLE IF NOT EXISTS _litestream_seq (id INTEGER PRIMARY KEY, seq INTEGER);
		INSERT INTO _litestream_seq VALUES (1, 1) ON CONFLICT (id) DO UPDATE SET seq = seq + 1`)
	assert.OK(t, err)
	tx, err := db.Begin()
	assert.OK(t, err)
	stop = func() {
		_ = tx.Rollback() // fails at the second call
		assert.OK(t, db.Close())
	}
	t.Cleanup(stop)
	assert.OK(t, tx.QueryRow("SELECT count(*) FROM _litestream_seq").Scan(new(int)))
	return stop
}

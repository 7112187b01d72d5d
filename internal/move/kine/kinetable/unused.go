package kinetable

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	sqlite3 "github.com/mattn/go-sqlite3"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// ErrInUse means that a kine process is still using the table.
var ErrInUse = errors.New("kine's table is still in use: stop every kine on this database, and start again")

// observeFor is how long DB.Unused watches for activity. It must exceed the poll interval of an idle kine, which is one second.
const observeFor = 1500 * time.Millisecond

// ownQuery marks Keelson's queries, so that probeSessions does not mistake them for kine's.
const ownQuery = "/* keelson */"

// Unused returns ErrInUse if it finds a running kine. It may miss an idle kine. That is safe, because Block makes kine's writes fail.
func (d *DB) Unused(ctx context.Context) error {
	before, err := d.Status(ctx)
	if err != nil {
		return err
	}
	probe := d.probeFile
	if d.dialect == Postgres {
		probe = d.probeSessions
	}
	if certain, err := probe(ctx, 0); certain || err != nil {
		return err
	}
	if !wait.Sleep(ctx, observeFor) {
		return ctx.Err()
	}
	if _, err := probe(ctx, observeFor); err != nil {
		return err
	}
	after, err := d.Status(ctx)
	if err == nil && after.Revision != before.Revision {
		return fmt.Errorf("%w (the revision rose from %d to %d)", ErrInUse, before.Revision, after.Revision)
	}
	return err
}

// probeFile detects a running kine by trying to lock the whole file. In WAL mode the answer is certain, because any open connection
// makes the lock fail. In other journal modes, probeFile also checks whether any process in /proc has the file open.
func (d *DB) probeFile(ctx context.Context, _ time.Duration) (certain bool, err error) {
	var mode string
	probe, err := open(ctx, SQLite, sqliteURI(d.path, "mode=rw&_locking_mode=EXCLUSIVE&_busy_timeout=1000"))
	if err == nil {
		err = exec(ctx, probe.db, `BEGIN EXCLUSIVE; COMMIT`)
		if err == nil {
			err = probe.db.QueryRowContext(ctx, `PRAGMA journal_mode`).Scan(&mode)
		}
		err = errors.Join(err, probe.Close())
	}
	if e, ok := errors.AsType[sqlite3.Error](err); ok && e.Code == sqlite3.ErrBusy {
		return true, fmt.Errorf("%w (%s has %s open. A reader such as Litestream must stop for this one start too)", ErrInUse, Holder(d.path), d.path)
	}
	if err != nil || mode == "wal" {
		return true, err
	}
	if len(holders(d.path)) > 0 {
		return true, fmt.Errorf("%w (%s has %s open)", ErrInUse, Holder(d.path), d.path)
	}
	return false, nil
}

// holders returns the IDs of the processes that have a file open, as far as /proc shows them.
func holders(path string) (pids []string) {
	links, _ := filepath.Glob("/proc/[0-9]*/fd/*")
	own, _ := os.Stat(path)
	for _, link := range links {
		// Call Stat only if the file name matches, because Stat may hang on an unrelated file system.
		if target, _ := os.Readlink(link); filepath.Base(target) == filepath.Base(path) {
			if other, err := os.Stat(link); err == nil && os.SameFile(own, other) {
				pids = append(pids, strings.Split(link, "/")[2])
			}
		}
	}
	return slices.Compact(pids)
}

// Holder names the other processes that have a file open, for a message. A process in another container has no name here.
func Holder(path string) string {
	var names []string
	for _, pid := range holders(path) {
		if name, err := os.ReadFile("/proc/" + pid + "/comm"); err == nil && pid != strconv.Itoa(os.Getpid()) {
			names = append(names, fmt.Sprintf("%s (process %s)", bytes.TrimSpace(name), pid))
		}
	}
	return cmp.Or(strings.Join(names, " or "), "another program")
}

// probeSessions looks in pg_stat_activity for recent queries on the table. Without extra privileges, a Postgres role sees only its own
// queries there. If several schemas have a table named kine, probeSessions reports nothing, because a query's text does not show
// which of these tables it uses.
func (d *DB) probeSessions(ctx context.Context, within time.Duration) (certain bool, err error) {
	var found bool
	err = d.db.QueryRowContext(ctx, `SELECT (SELECT count(*) FROM `+kineRelations+`) = 1 AND EXISTS (SELECT FROM pg_stat_activity
		WHERE datname = current_database() AND backend_type = 'client backend' AND query ~* '(from|into|update)\s+kine\M' AND strpos(query, $1) = 0
		AND query_start > now() - $2 * interval '1 ms')`, ownQuery, within.Milliseconds()).Scan(&found)
	if found {
		err = fmt.Errorf("%w (pg_stat_activity shows queries of the table)", ErrInUse)
	}
	return found, err
}

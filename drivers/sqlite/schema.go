package sqlite

import (
	"context"
	"database/sql/driver"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/integrity"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// applicationID identifies a Keelson database in the file header. It spells "Keel".
const applicationID = 0x4b65656c

// migrations[n] upgrades user_version n to n+1. A released migration must not change.
//
// The table "log" has one row per entry. The position is the rowid, so there is no separate index. The column "value" comes last, so
// a scan without values skips that column's overflow pages. The column "batch" has the row's checksums, and in a batch's last row
// also the closing. A new column would lie behind the value, so the checksums share this one:
//
//	checksums (8 bytes, big-endian; since schema 3) | ID (16) | Unix milliseconds (8) | server (8) | optional Mark (24; since schema 2)
//
// So the last row identifies the end of the log, and a commit does not have to write an extra page to record the end.
//
// The table "head" has one row, which appends do not update (see state.go). Its column "changes" is unused since schema 3. The table
// "ledger" lists the rows up to the scrub mark.
var migrations = [...]string{
	`CREATE TABLE log (
	position INTEGER PRIMARY KEY,
	kind INTEGER NOT NULL,
	batch BLOB,
	meta BLOB NOT NULL,
	value BLOB NOT NULL
) STRICT;
CREATE TABLE head (
	id INTEGER PRIMARY KEY CHECK (id = 1),
	scrubbed INTEGER NOT NULL,
	changes INTEGER NOT NULL
) STRICT;
INSERT INTO head (id, scrubbed, changes) VALUES (1, 0, 0)`,
	// Schema 2 changes no table. It only allows a Mark in the column "batch". That needs a new version, because an older Keelson
	// would report a Mark as corruption.
	``,
	// takeStock fills the new columns and the new table.
	`ALTER TABLE head ADD COLUMN unchecked INTEGER NOT NULL DEFAULT 0;
ALTER TABLE head ADD COLUMN reached INTEGER NOT NULL DEFAULT 0;
ALTER TABLE head ADD COLUMN digest INTEGER NOT NULL DEFAULT 0;
ALTER TABLE head ADD COLUMN sum INTEGER NOT NULL DEFAULT 0;
CREATE TABLE ledger (
	page INTEGER PRIMARY KEY,
	runs BLOB NOT NULL
) STRICT`,
}

// schemaVersion is the schema that this code writes. checkedVersion is the first one with checksums. reservedVersion is schema 3
// with the note of state.go.
const (
	schemaVersion   = int64(len(migrations))
	checkedVersion  = 3
	reservedVersion = 4
)

// nextVersions are the numbers for later schemas. No single flipped bit makes one of them from 3 or 4.
var nextVersions = []uint32{8, 9, 10}

// migrate upgrades a database to schemaVersion, in one transaction. The database must be empty, or must have passed checkSchema.
func migrate(c *conn) error {
	version, err := c.getInt("PRAGMA user_version")
	if err != nil || version >= schemaVersion {
		return err
	}
	if err := c.exec("BEGIN IMMEDIATE"); err != nil {
		return err
	}
	for ; version < schemaVersion && err == nil; version++ {
		if err = c.exec(migrations[version]); err == nil && version+1 == checkedVersion {
			err = takeStock(c)
		}
	}
	if err != nil {
		return errors.Join(fmt.Errorf("migration to schema %d: %w", schemaVersion, err), c.rollback())
	}
	if err := c.exec(fmt.Sprintf("PRAGMA application_id=%d; PRAGMA user_version=%d", applicationID, schemaVersion)); err != nil {
		return err
	}
	return c.exec("COMMIT")
}

// checkSchema refuses a database that this code cannot read.
func checkSchema(c *conn) error {
	version, err := c.getInt("PRAGMA user_version")
	if err != nil {
		return err
	}
	ledgers, err := c.getInt("SELECT count(*) FROM sqlite_master WHERE name = 'ledger'")
	switch {
	case err != nil:
		return err
	case version > reservedVersion:
		return fmt.Errorf("%w: %d, but this Keelson knows only %d: use the Keelson version that wrote it, or a newer one. If there is none, the header is damaged: %s",
			drivers.ErrNewer, version, reservedVersion, repairStore)
	case version < 1, version < checkedVersion && ledgers > 0: // a flipped bit must not turn the checks off
		return fmt.Errorf("%w: its header has the schema version %d", drivers.ErrCorrupt, version)
	}
	return nil
}

// create creates an empty log. It does nothing if the path exists.
//
// The file is built under a temporary name, and then moved to the path. So even a crash never leaves a partial database
// there. The move never replaces a file, so two racing processes end up with the same file.
func create(o Options) error {
	if _, err := os.Lstat(o.Path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := noLeftovers(o.Path); err != nil {
		return err
	}
	tmp, err := owner.CreateTemp(filepath.Dir(o.Path), filepath.Base(o.Path)+tmpInfix+"*")
	if err != nil {
		if errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EROFS) {
			return fmt.Errorf("%w: the directory %s must be writable: %w", drivers.ErrReadOnly, filepath.Dir(o.Path), err)
		}
		return err
	}
	defer os.Remove(tmp.Name())
	if err := tmp.Close(); err != nil {
		return err
	}
	if err := makeLog(tmp.Name(), o); err != nil {
		return err
	}
	if err := disk.SyncStrictly(tmp.Name()); err != nil {
		return err
	}
	if err := disk.RenameNoReplace(tmp.Name(), o.Path); err != nil {
		// Another process may have been faster. It may even have removed the temporary file (see removeLeftovers).
		if _, missing := os.Lstat(o.Path); missing != nil {
			return err
		}
	}
	return disk.SyncStrictly(filepath.Dir(o.Path))
}

// tmpInfix is part of the temporary name under which a new log file is built.
const tmpInfix = ".new-"

// noLeftovers returns an error if a -wal or -journal file exists without its database. If a new database were created there, SQLite
// would delete the leftover file, or even replay it.
func noLeftovers(path string) error {
	name, err := findJournalOrWAL(path)
	if name != "" {
		return fmt.Errorf("%s exists and may hold commits, but %s is missing: put the database back, or move the other file away to begin an empty log", name, path)
	}
	return err
}

// makeLog turns an empty file into a log.
func makeLog(path string, o Options) error {
	c, err := connect(connOptions{path: path, cache: 1 << 20, vfs: o.vfs})
	if err != nil {
		return err
	}
	if err = initialise(c, o); err == nil {
		// Switch to WAL mode last, so that the application ID is in the database file and not in its WAL.
		err = c.exec("PRAGMA journal_mode=WAL")
	}
	return errors.Join(err, c.close())
}

// initialise writes the schema into an empty database.
func initialise(c *conn, o Options) error {
	if err := c.exec(fmt.Sprintf("PRAGMA page_size=%d; PRAGMA auto_vacuum=INCREMENTAL", o.PageSize)); err != nil {
		return err
	}
	return migrate(c)
}

// removeLeftovers deletes the temporary files that remain after a crash during the creation of a log. The caller has locked
// the database, so the database exists. If another process is still trying to create it, that process cannot succeed, and its temporary
// file may be deleted too.
func removeLeftovers(path string) {
	dir, prefix := filepath.Dir(path), filepath.Base(path)+tmpInfix
	entries, _ := os.ReadDir(dir) // if this or a removal fails, the next Open tries again
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), prefix) {
			_ = os.Remove(filepath.Join(dir, e.Name()))
		}
	}
}

// headerBytes is the size of SQLite's header, at the start of page 1.
const headerBytes = 100

func isSQLite(header []byte) bool {
	return len(header) == headerBytes && string(header[:16]) == "SQLite format 3\x00"
}

func readHeader(f *os.File) ([]byte, error) {
	header := make([]byte, headerBytes)
	n, err := f.ReadAt(header, 0)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	return header[:n], nil
}

// checkHeader returns ErrForeign unless the header is that of a Keelson log. It must run before SQLite opens the file, because SQLite
// might recover or checkpoint a foreign database.
func checkHeader(header []byte, path string) error {
	switch {
	case len(header) == 0:
		return fmt.Errorf("%w: %s is empty: it was cut off, or another program created it. Remove it to begin an empty log. %s", drivers.ErrForeign, path, damagedHeader)
	case !isSQLite(header):
		return fmt.Errorf("%w: %s is not an SQLite database. Nothing was changed; give another path. %s", drivers.ErrForeign, path, damagedHeader)
	case binary.BigEndian.Uint32(header[68:]) != applicationID:
		return fmt.Errorf("%w: %s is another program's SQLite database. Nothing was changed; give another path. %s", drivers.ErrForeign, path, damagedHeader)
	case header[18] != 2 || header[19] != 2:
		return fmt.Errorf("%w: %s is not in WAL mode: another program has changed it, or it is an incomplete copy. %s", drivers.ErrForeign, path, damagedHeader)
	}
	return nil
}

// takeStock fills the head and the ledger during the migration to schema 3. It takes the rows as they are.
func takeStock(c *conn) error {
	scrubbed, err := c.getInt("SELECT scrubbed FROM head WHERE id = 1")
	if err != nil {
		return err
	}
	end, err := readEnd(c, math.MaxInt64)
	if err != nil {
		return err
	}
	if err := checkScrubMark(scrubbed, end.Position); err != nil {
		return err // a checksum would make the damaged mark look intact
	}
	var rows integrity.LedgerBuilder
	last := int64(0)
	err = c.each("SELECT position FROM log WHERE position <= ?1 ORDER BY position", 1, func(row []driver.Value) error {
		position := asInt(row[0])
		if position <= last {
			return badRow(position)
		}
		rows.Add(position)
		last = position
		return nil
	}, scrubbed)
	if err != nil {
		return err
	}
	h := head{scrubbed: scrubbed, ledger: rows.Ledger(scrubbed), unchecked: end.Position, reached: end.Position}
	return h.write(c, h.ledger.Pages())
}

// sealRetry is how long Log.sealer waits after an error, such as a full disk.
const sealRetry = time.Minute

// sealer adds checksums to the rows of an older Keelson, until all have them or ctx ends. Each step is a transaction of its own, which
// also lowers head.unchecked. So a crash only undoes the last steps.
func (l *Log) sealer(ctx context.Context) {
	if l.state.Load().unchecked == 0 {
		return
	}
	l.opts.Logger.Info("adding checksums to the rows of an older Keelson", "path", l.opts.Path)
	var failure logging.Reminder
	for l.state.Load().unchecked > 0 {
		pause := time.Second
		if !l.held() { // otherwise saves are paused, so leave the WAL's limited memory for appends
			began := time.Now()
			err := l.sealRun(ctx)
			pause = vacuumRest * time.Since(began)
			if errors.Is(err, drivers.ErrClosed) || ctx.Err() != nil {
				return
			}
			if err != nil {
				if pause = sealRetry; failure.Due(err.Error()) {
					l.opts.Logger.Warn("checksums could not be added to the older rows; trying again later", "path", l.opts.Path, "error", err)
				}
			}
		}
		if !wait.Sleep(ctx, pause) {
			return
		}
	}
	l.opts.Logger.Info("all rows have checksums now", "path", l.opts.Path)
}

// sealRun adds checksums to the highest rows that lack them. It rewrites them as Defragment does. An UPDATE would split the full pages.
func (l *Log) sealRun(ctx context.Context) error {
	if err := l.lockWriterAfterCheck(ctx); err != nil {
		return err
	}
	defer l.unlockWriter()
	if l.SaveFailed() {
		return errors.New("the database cannot be saved") // leave the WAL's limited memory for appends
	}
	before := l.state.Load()
	now := *before
	err := l.transact(func(w *writer) error {
		var r run
		err := w.conn.each(selectSizes+" WHERE position <= ?1 ORDER BY position DESC", 2, r.add, before.unchecked)
		if err != nil {
			return err
		}
		if now.unchecked = 0; r.full() {
			now.unchecked = min(r.last, before.unchecked) - 1
		}
		if _, err := w.rewrite(before, now.unchecked+1, before.unchecked); err != nil {
			return err
		}
		return now.write(w.conn, nil)
	})
	if err != nil {
		return fmt.Errorf("rows up to %d: %w", before.unchecked, err)
	}
	l.state.Store(&now)
	return nil
}

package kinetable

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"io/fs"
	"syscall"

	"github.com/jackc/pgx/v5/pgconn"
	sqlite3 "github.com/mattn/go-sqlite3"
)

// A "kept" file is an SQLite file whose table kine has the live keys of a Keelson store, without history. Format 1 has four side tables:
//
//	keelson_file      one row: the Header
//	keelson_keys      for each key: its revision, its row in kine, its version, its lease's ID, and a checksum
//	keelson_leases    the ID and the TTL of each lease
//	keelson_settings  users, roles, quotas and the lineage, as entries that this package does not interpret
//
// A row's id is the key's revision. Of the keys that share a revision, all but the first get a negative id.
//
// A kept file is either sealed or open. A sealed one has no index, so an update writes few pages. An open one is ready for kine: the
// id -n has become Revision+n, and the table is compacted at its last row, which is above Revision. kine creates its indexes itself.

// keptFormat is the version of this format.
const keptFormat = 1

// Header is the row of keelson_file.
type Header struct {
	// ID and Serial name this update of the file.
	ID     uint64
	Serial int64
	// Revision is that of the store, and Point its point in the lineage, as text.
	Revision int64
	Point    string
	// Top is the highest id at the time when the file was opened for kine. It is 0 in a sealed file.
	Top int64
	// Off says why the file has no rows.
	Off  Off
	sums sums
}

// Off is a reason for keeping no keys in the file.
type Off int64

// These values are stored.
const (
	NotOff Off = iota
	// OffByCommand lasts.
	OffByCommand
	// OffByVariable lasts only while the server's variable says so. A file that is yet to be written again has this reason too.
	OffByVariable
)

// sums has a checksum for each side table. Each is the sum of the hashes of the rows, so an update need not read the other rows.
type sums struct{ keys, leases, settings uint64 }

// Marks says what Keelson has left in a file, and what has happened to it since. The zero value is a file that was never kept.
type Marks struct {
	Header
	// Written is set if kine has changed a key. kine's own health key does not count, because every start of kine creates it.
	Written bool
	// KineRan is set if kine has started on the file. It may still be running.
	KineRan bool
	// Shared is set if another program, such as Litestream, keeps a table of its own in the file.
	Shared bool
	// Seen is a revision that the store must reach before it serves, or 0. kine may have shown it to clients, or a host has put it into
	// sqlite_sequence.
	Seen int64
}

// ErrLaterFormat means that a later release has written the file.
var ErrLaterFormat = errors.New("a later release of Keelson has written the file: start that release")

// OpenKept is like OpenFile, for a caller that updates the file again and again. Its one connection stays open, because the last
// connection that closes locks the file, and a backup tool without a busy timeout would then fail.
func OpenKept(ctx context.Context, path string) (*DB, error) {
	d, err := open(ctx, SQLite, sqliteURI(path, fmt.Sprint("mode=rw&_synchronous=FULL&_txlock=immediate&_busy_timeout=", keptBusyMillis)))
	if err != nil {
		return nil, wrapDamage(err, path)
	}
	d.path = path
	d.db.SetMaxOpenConns(1)
	return d, nil
}

// keptBusyMillis is how long an update waits for another writer, such as Litestream.
const keptBusyMillis = 1000

// PeekHeaders reads a file's header twice: as SQLite sees it, and without the WAL. It changes nothing. A header that is missing is zero,
// and one that cannot be read is nil. This process must not have the file open.
func PeekHeaders(ctx context.Context, path string) (withWAL, withoutWAL *Header) {
	peek := func(params string) *Header {
		d, err := open(ctx, SQLite, sqliteURI(path, params))
		if err != nil {
			return nil
		}
		defer d.Close()
		m, err := d.Marks(ctx)
		if err != nil {
			return nil
		}
		return &m.Header
	}
	return peek("mode=ro"), peek("mode=ro&immutable=1")
}

// IsFull reports whether an error says that the disk is full.
func IsFull(err error) bool {
	e, ok := errors.AsType[sqlite3.Error](err)
	return ok && (e.Code == sqlite3.ErrFull || e.SystemErrno == syscall.ENOSPC || e.ExtendedCode == shmSizeError) || errors.Is(err, syscall.ENOSPC)
}

// IsLocked reports whether an error says that another program holds the lock of the file.
func IsLocked(err error) bool {
	e, ok := errors.AsType[sqlite3.Error](err)
	return ok && (e.Code == sqlite3.ErrBusy || e.Code == sqlite3.ErrLocked)
}

// IsDenied reports whether an error says that a permission is missing, for a file or in Postgres.
func IsDenied(err error) bool {
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		return e.Code == "42501"
	}
	e, ok := errors.AsType[sqlite3.Error](err)
	return ok && (e.Code == sqlite3.ErrPerm || e.Code == sqlite3.ErrReadonly || e.SystemErrno == syscall.EACCES) || errors.Is(err, fs.ErrPermission)
}

// shmSizeError is SQLITE_IOERR_SHMSIZE: the file -shm could not grow.
var shmSizeError = sqlite3.ErrIoErr.Extend(19)

// Marks reads the marks of an SQLite file. It does not scan the table.
func (d *DB) Marks(ctx context.Context) (Marks, error) {
	m, err := readMarks(ctx, d.db)
	return m, wrapDamage(err, d.path)
}

const healthKey = "/registry/health"

func readMarks(ctx context.Context, q querier) (m Marks, err error) {
	var kept, hasTable, indexed bool
	err = q.QueryRowContext(ctx, `SELECT EXISTS (SELECT 1 FROM sqlite_master WHERE name = 'keelson_file'),
		EXISTS (SELECT 1 FROM sqlite_master WHERE name = 'kine'),
		EXISTS (SELECT 1 FROM sqlite_master WHERE type = 'index' AND tbl_name = 'kine'),
		EXISTS (SELECT 1 FROM sqlite_master WHERE tbl_name <> 'kine' AND tbl_name NOT GLOB 'sqlite_*' AND tbl_name NOT GLOB 'keelson_*')`).
		Scan(&kept, &hasTable, &indexed, &m.Shared)
	if err != nil || !kept {
		return Marks{}, err
	}
	if m.Header, err = readHeader(ctx, q); err != nil || m.Off != NotOff {
		return m, err
	}
	if !hasTable {
		return Marks{}, nil
	}
	sealed, err := SQLite.hasColumn(ctx, q, "kine", sealedName)
	if err != nil {
		return m, err
	}
	var sequence int64
	if err := q.QueryRowContext(ctx, `SELECT COALESCE(MAX(seq), 0) FROM sqlite_sequence WHERE name = 'kine'`).Scan(&sequence); err != nil {
		return m, err
	}
	if m.KineRan = indexed; m.KineRan || sequence > max(m.Top, m.Revision) {
		m.Seen = sequence
	}
	switch {
	case sealed != (m.Top == 0): // an earlier release has used the file, or Disown has given it to kine
		m.Written = true
	case !sealed:
		err = q.QueryRowContext(ctx, `SELECT EXISTS (SELECT 1 FROM kine WHERE id > ? AND NOT (name = ? AND created = 1 AND prev_revision = 0))`,
			m.Top, healthKey).Scan(&m.Written)
	}
	return m, err
}

func readHeader(ctx context.Context, q querier) (h Header, err error) {
	var format int
	switch err := q.QueryRowContext(ctx, `SELECT format FROM keelson_file`).Scan(&format); {
	case errors.Is(err, sql.ErrNoRows):
		return h, fmt.Errorf("%w: the table keelson_file is empty", ErrDamaged)
	case err != nil:
		return h, err
	case format > keptFormat:
		return h, ErrLaterFormat
	}
	var id, keys, leases, settings int64
	err = q.QueryRowContext(ctx, `SELECT id, serial, revision, point, top, off, keys_sum, leases_sum, settings_sum FROM keelson_file`).
		Scan(&id, &h.Serial, &h.Revision, &h.Point, &h.Top, &h.Off, &keys, &leases, &settings)
	h.ID = uint64(id)
	h.sums = sums{uint64(keys), uint64(leases), uint64(settings)}
	return h, err
}

// Settled says how far Settle has got.
type Settled int

const (
	// Unsettled means that the main file lacks updates, because a reader still needs its old pages.
	Unsettled Settled = iota
	// InMainFile means that the main file has all updates.
	InMainFile
	// Emptied also means that the WAL is empty. SQLite then writes the main file only after a new transaction.
	Emptied
)

// Settle moves the updates from the WAL into the main file, so that a plain copy has them. It waits for no reader.
// It empties the WAL, because after a crash SQLite would apply the old pages again, also to a copy that was put in the file's place.
func (d *DB) Settle(ctx context.Context) (Settled, error) {
	conn, err := d.db.Conn(ctx)
	if err != nil {
		return Unsettled, err
	}
	defer conn.Close()
	if err := exec(ctx, conn, `PRAGMA busy_timeout = 0`); err != nil {
		return Unsettled, err
	}
	var busy bool
	var frames, moved int64
	err = conn.QueryRowContext(ctx, `PRAGMA wal_checkpoint(TRUNCATE)`).Scan(&busy, &frames, &moved)
	switch err = errors.Join(err, exec(context.WithoutCancel(ctx), conn, fmt.Sprint(`PRAGMA busy_timeout = `, keptBusyMillis))); {
	case err != nil:
		return Unsettled, wrapDamage(err, d.path)
	case !busy:
		return Emptied, nil
	case frames > 0 && moved == frames:
		return InMainFile, nil
	}
	return Unsettled, nil
}

// Space returns the bytes of the file's used pages, and of its free ones.
func (d *DB) Space(ctx context.Context) (used, free int64, err error) {
	err = d.db.QueryRowContext(ctx, `SELECT (page_count - freelist_count) * page_size, freelist_count * page_size
		FROM pragma_page_count(), pragma_freelist_count(), pragma_page_size()`).Scan(&used, &free)
	return used, free, err
}

// Disown makes an open file count as one that kine has written. A takeover then reads its rows as they are, whatever their checksum is.
func (d *DB) Disown(ctx context.Context) error {
	return d.transactAndCheckpoint(ctx, `UPDATE keelson_file SET top = 0`)
}

func dropSideTables() []string {
	return []string{`DROP TABLE IF EXISTS keelson_keys`, `DROP TABLE IF EXISTS keelson_leases`, `DROP TABLE IF EXISTS keelson_settings`}
}

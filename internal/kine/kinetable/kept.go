package kinetable

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"syscall"

	"github.com/cespare/xxhash/v2"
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

// APIRow is the name under which kine stores kube-apiserver's key compact_rev_key. kine cannot use the key's real name, because one of
// kine's internal rows has that name. The value stored under APIRow begins with the key's version.
const APIRow = "compact_rev_key_apiserver"

// Revision identifies a change: Sub counts the changes of one revision from 0.
type Revision struct {
	Main int64
	Sub  int32
}

// KeptKey is a live key in a kept file.
type KeptKey struct {
	Revision
	Name  string
	Value []byte
	// Create is the revision that created the key, and Version counts its changes since.
	Create, Version int64
	// Lease is the zero value for a key without a lease.
	Lease Lease
}

// row returns the row of the key in a table without history.
func (k *KeptKey) row(id int64) *Change {
	c := &Change{ID: id, Name: k.Name, Created: id == k.Create, CreateRevision: k.Create, Lease: min(k.Lease.TTL, math.MaxInt32), Value: k.Value}
	switch k.Name {
	case CompactName:
		c.Name, c.Value = APIRow, fmt.Appendf(nil, "%d|%s", k.Version, k.Value)
	case APIRow:
		c.PrevRevision = -1 // kine's unique index would refuse two rows with this name and one predecessor
	}
	if c.Value == nil {
		c.Value = []byte{} // not NULL
	}
	return c
}

// Lease is a lease in a kept file. Its TTL is in seconds.
type Lease struct{ ID, TTL int64 }

// Setting is a row of keelson_settings.
type Setting struct {
	Kind uint8
	Data []byte
}

func hashOf(name string, data []byte, numbers ...int64) uint64 {
	var h xxhash.Digest
	h.Reset()
	var head []byte
	for _, n := range append(numbers, int64(len(name))) {
		head = binary.AppendVarint(head, n)
	}
	h.Write(head)
	h.WriteString(name)
	h.Write(data)
	return h.Sum64()
}

func (k *KeptKey) hash() uint64 {
	return hashOf(k.Name, k.Value, k.Main, int64(k.Sub), k.Create, k.Version, k.Lease.ID)
}

func (l Lease) hash() uint64 { return hashOf("", nil, l.ID, l.TTL) }

func sumOf(settings []Setting) (sum uint64) {
	for i, s := range settings {
		sum += hashOf("", s.Data, int64(i), int64(s.Kind))
	}
	return sum
}

// HasSettings reports whether the file has just these settings.
func (h Header) HasSettings(settings []Setting) bool { return h.sums.settings == sumOf(settings) }

// ErrChecksum means that the rows of a kept file are not those that Keelson wrote.
var ErrChecksum = errors.New("its rows differ from their checksum. It was edited or damaged, or copied without SQLite during an update")

// Kept is what a kept file has beside its keys.
type Kept struct {
	Header
	Leases   []Lease
	Settings []Setting
}

// ReadKept reads a snapshot of a kept file. It calls fn with each key in the order of the revisions, and the key is valid only during
// the call. It returns ErrChecksum afterwards if anything differs from what was written. The file must not come from OpenKept, whose
// transactions take the write lock.
func (d *DB) ReadKept(ctx context.Context, fn func(*KeptKey) error) (k Kept, err error) {
	defer func() { err = wrapDamage(err, d.path) }()
	tx, err := d.db.BeginTx(ctx, nil)
	if err != nil {
		return k, err
	}
	defer func() { _ = tx.Rollback() }() // the transaction only reads
	if k.Header, err = readHeader(ctx, tx); err != nil {
		return k, err
	}
	var found sums
	if found.keys, err = readKeys(ctx, tx, k.Header, fn); err != nil {
		return k, err
	}
	if k.Leases, err = readLeases(ctx, tx); err != nil {
		return k, err
	}
	for _, l := range k.Leases {
		found.leases += l.hash()
	}
	if k.Settings, err = readSettings(ctx, tx); err != nil {
		return k, err
	}
	if found.settings = sumOf(k.Settings); found != k.sums {
		return k, ErrChecksum
	}
	return k, nil
}

// Settings reads only the settings of a kept file. They stay valid when kine writes the table.
func (d *DB) Settings(ctx context.Context, h Header) ([]Setting, error) {
	settings, err := readSettings(ctx, d.db)
	if err == nil && !h.HasSettings(settings) {
		err = ErrChecksum
	}
	return settings, wrapDamage(err, d.path)
}

// reader is a *sql.Tx or a *sql.DB.
type reader interface {
	querier
	QueryContext(ctx context.Context, query string, args ...any) (*sql.Rows, error)
}

// forRows scans each row of a query into dest, and then calls fn.
func forRows(ctx context.Context, r reader, query string, dest []any, fn func() error) (err error) {
	rows, err := r.QueryContext(ctx, query)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, rows.Close()) }()
	for rows.Next() {
		if err := rows.Scan(dest...); err != nil {
			return fmt.Errorf("%w: %w", ErrDamaged, err)
		}
		if err := fn(); err != nil {
			return err
		}
	}
	return rows.Err()
}

// readKeys returns the sum of the keys' hashes.
func readKeys(ctx context.Context, r reader, h Header, fn func(*KeptKey) error) (sum uint64, err error) {
	name, id, within := sealedName, "s.id", "1"
	if h.Top > 0 {
		name = "name"
		id = fmt.Sprintf("CASE WHEN s.id < 0 THEN %d - s.id ELSE s.id END", h.Revision)
		within = fmt.Sprintf("id BETWEEN %d AND %d", compactID+1, h.Top)
	}
	var k KeptKey
	var renamed bool
	var count int64
	query := `SELECT s.main, s.sub, s.version, s.lease, s.renamed, k.` + name + `, k.value, k.create_revision
		FROM keelson_keys s CROSS JOIN kine k ON k.id = ` + id + ` WHERE k.deleted = 0 ORDER BY s.main, s.sub`
	err = forRows(ctx, r, query, []any{&k.Main, &k.Sub, &k.Version, &k.Lease.ID, &renamed, &k.Name, &k.Value, &k.Create}, func() error {
		if renamed {
			k.Name = CompactName
			_, k.Value, _ = bytes.Cut(k.Value, []byte("|"))
		}
		count++
		sum += k.hash()
		return fn(&k)
	})
	if err != nil {
		return 0, err
	}
	var rows int64
	if err := r.QueryRowContext(ctx, `SELECT count(*) FROM kine NOT INDEXED WHERE deleted = 0 AND `+within).Scan(&rows); err != nil {
		return 0, err
	}
	if rows != count {
		return 0, ErrChecksum
	}
	return sum, nil
}

func readLeases(ctx context.Context, r reader) (all []Lease, err error) {
	var l Lease
	err = forRows(ctx, r, `SELECT id, ttl FROM keelson_leases ORDER BY id`, []any{&l.ID, &l.TTL}, func() error {
		all = append(all, l)
		return nil
	})
	return all, err
}

func readSettings(ctx context.Context, r reader) (all []Setting, err error) {
	var s Setting
	err = forRows(ctx, r, `SELECT kind, data FROM keelson_settings ORDER BY n`, []any{&s.Kind, &s.Data}, func() error {
		all = append(all, s)
		return nil
	})
	return all, err
}

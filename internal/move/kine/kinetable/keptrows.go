package kinetable

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"github.com/cespare/xxhash/v2"
)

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

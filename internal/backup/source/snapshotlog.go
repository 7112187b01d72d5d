package source

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file presents a snapshot file as a read-only log, without restoring it.
//
// The log has the entries that a restore would write, at positions 1 to n without holes. It keeps their metas in memory, and reads
// each value from the file when it is needed. A snapshot has no times, so Entry.Written is always 0.
//
// A checksum of each row is taken when the log is opened. So a file that changes later causes an error, never a wrong value.
//
// The log is safe for concurrent use.

// snapshotLog is a snapshot up to one revision.
type snapshotLog struct {
	// Revision is the revision of the store at the log's end.
	Revision int64

	file    *etcdfile.File
	entries []snapshotEntry // entries[i] is at position i+1
}

var _ drivers.Log = (*snapshotLog)(nil)

// snapshotEntry is an entry without its value. If there is a value, the other fields locate the row that holds it.
type snapshotEntry struct {
	meta      []byte
	offset    int64
	size, sum uint32
	kind      uint8
}

// ErrNotKept means that the file does not have the state at a revision.
var ErrNotKept = errors.New("the snapshot does not have this revision")

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// openSnapshotLog returns the log of f up to a revision, or the whole log if the revision is 0. The caller closes f after the log's last use.
//
// Only keys have a history in a snapshot. So the leases, alarms, users and roles are always those of the file's end.
func openSnapshotLog(ctx context.Context, f *etcdfile.File, revision int64) (*snapshotLog, error) {
	m := f.Meta()
	first := max(m.Compact, 1)
	if revision = cmp.Or(revision, m.Revision); revision < first || revision > m.Revision {
		return nil, fmt.Errorf("revision %d: %w: give one from %d to %d", revision, ErrNotKept, first, m.Revision)
	}
	l := &snapshotLog{Revision: first, file: f}
	var row snapshotEntry
	r := mvcc.NewRestorer(m.Compact, func(e drivers.Entry) error {
		added := snapshotEntry{kind: e.Kind, meta: e.Meta}
		if len(e.Value) > 0 {
			added.offset, added.size, added.sum = row.offset, row.size, row.sum
		}
		l.entries = append(l.entries, added)
		return nil
	})
	enough := errors.New("enough")
	err := f.VisitRows(func(at etcdfile.Row, offset int64) error {
		if at.Main > revision {
			return enough
		}
		l.Revision = max(l.Revision, at.Main)
		row = snapshotEntry{offset: offset, size: uint32(len(at.KeyValue)), sum: crc32.Checksum(at.KeyValue, castagnoli)}
		return cmp.Or(ctx.Err(), r.Add(&mvcc.Row{Main: at.Main, Sub: int32(at.Sub), Tombstone: at.Tombstone, KeyValue: at.KeyValue}))
	})
	if err != nil && !errors.Is(err, enough) {
		return nil, fmt.Errorf("read the snapshot: %w", err)
	}
	rest, err := MetadataOf(m)
	if err == nil {
		err = r.Finish(rest)
	}
	if err != nil {
		return nil, fmt.Errorf("read the snapshot: %w", err)
	}
	return l, nil
}

// MetadataOf returns the leases, alarms, quotas and authentication state in m.
func MetadataOf(m *etcdfile.Meta) (*mvcc.Metadata, error) {
	s := &mvcc.Metadata{Users: m.Auth.Users, Roles: m.Auth.Roles, AuthRev: max(int64(m.Auth.Revision), 1), AuthEnabled: m.Auth.Enabled}
	s.Standby = mvcc.DecodeOwner(m.Owner)
	for _, l := range m.Leases {
		s.Leases = append(s.Leases, mvcc.Lease{ID: l.ID, TTL: l.TTL, Remaining: l.Remaining})
	}
	for _, a := range m.Alarms {
		s.Alarms = append(s.Alarms, mvcc.Alarm{Member: a.MemberID, Type: int32(a.Alarm)})
	}
	for _, data := range m.Quotas {
		q, err := mvcc.DecodeQuota(data)
		if err != nil {
			return nil, err
		}
		s.Quotas = append(s.Quotas, q)
	}
	return s, nil
}

// ReadIndex implements drivers.Log.
func (l *snapshotLog) ReadIndex(ctx context.Context) (drivers.Bounds, error) {
	return drivers.Bounds{End: drivers.End{Position: int64(len(l.entries))}}, ctx.Err()
}

// A scan passes entries on when it has this many, or this many bytes of values.
const (
	scanEntries = 1024
	scanBytes   = 1 << 20
)

// Scan implements drivers.Log.
func (l *snapshotLog) Scan(ctx context.Context, opts drivers.ScanOptions, fn func([]drivers.Entry) error) error {
	end := int64(len(l.entries))
	end = min(cmp.Or(opts.UpTo, end), end)
	var part []drivers.Entry
	for after := max(opts.After, 0); after < end; part = part[:0] {
		for bytes := 0; after < end && len(part) < scanEntries && bytes < scanBytes; after++ {
			e := drivers.Entry{Position: after + 1, Kind: l.entries[after].kind, Meta: l.entries[after].meta}
			if opts.Values {
				var err error
				if e.Value, err = l.value(e.Position); err != nil {
					return err
				}
			}
			part, bytes = append(part, e), bytes+len(e.Value)
		}
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := fn(part); err != nil {
			return err
		}
	}
	return nil
}

// Values implements drivers.Log.
func (l *snapshotLog) Values(ctx context.Context, positions []int64, dst [][]byte) (err error) {
	for i, position := range positions {
		if dst[i], err = l.value(position); err != nil {
			return err
		}
	}
	return ctx.Err()
}

var errSnapshotChanged = errors.New("the snapshot file was changed after it was opened: start again with a copy that nothing writes to")

func (l *snapshotLog) value(position int64) ([]byte, error) {
	if position < 1 || position > int64(len(l.entries)) {
		return nil, fmt.Errorf("position %d: %w", position, drivers.ErrScrubbed)
	}
	e := &l.entries[position-1]
	if e.size == 0 {
		return nil, nil
	}
	row := make([]byte, e.size)
	if n, err := l.file.ReadAt(row, e.offset); n < len(row) {
		return nil, fmt.Errorf("read the snapshot file: %w", err)
	}
	var kv mvccpb.KeyValue
	if crc32.Checksum(row, castagnoli) != e.sum || proto.Unmarshal(row, &kv) != nil {
		return nil, errSnapshotChanged
	}
	return kv.Value, nil
}

// Append returns drivers.ErrReadOnly.
func (l *snapshotLog) Append(context.Context, drivers.End, *drivers.Batch) error {
	return drivers.ErrReadOnly
}

// Scrub returns drivers.ErrReadOnly.
func (l *snapshotLog) Scrub(context.Context, []int64) error { return drivers.ErrReadOnly }

// Follow returns errors.ErrUnsupported, because a snapshot has no batches.
func (l *snapshotLog) Follow(context.Context, drivers.End, func(*drivers.Batch) error) error {
	return fmt.Errorf("follow a snapshot: %w", errors.ErrUnsupported)
}

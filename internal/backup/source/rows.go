package source

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"hash"
	"iter"
	"path/filepath"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/base/scratch"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file presents a State in etcd's format, for the readers that work on that.

// Meta returns all but the rows. The caller must not change the result.
func (s *State) Meta(ctx context.Context) (*etcdfile.Meta, error) {
	if s.File != nil {
		return s.File.Meta(), nil
	}
	ix, err := s.Index(ctx)
	if err != nil {
		return nil, err
	}
	rest := ix.Metadata()
	m := &etcdfile.Meta{
		Compact: s.CompleteAfter, Revision: ix.Rev,
		Auth:    etcdfile.Auth{Enabled: rest.AuthEnabled, Revision: uint64(rest.AuthRev), Users: rest.Users, Roles: rest.Roles},
		Lineage: ix.LoggedLineage().Seal(ix.Rev, uint64(rest.AuthRev)),
		Owner:   rest.Standby.EncodeOwner(),
	}
	for _, l := range rest.Leases {
		m.Leases = append(m.Leases, etcdfile.Lease{ID: l.ID, TTL: l.TTL, Remaining: l.Remaining})
	}
	for _, q := range rest.Quotas {
		m.Quotas = append(m.Quotas, q.Encode())
	}
	return m.Complete(), nil
}

var errEnough = errors.New("the caller wants no more rows")

// Rows yields the changes that the state has, oldest first. The bytes are valid until the next one.
func (s *State) Rows(ctx context.Context) iter.Seq2[etcdfile.Row, error] {
	if s.File != nil {
		return s.File.Rows()
	}
	return func(yield func(etcdfile.Row, error) bool) {
		var row etcdfile.Row
		err := s.log.Scan(ctx, drivers.ScanOptions{Values: true}, func(entries []drivers.Entry) error {
			for i := range entries {
				r, err := mvcc.Decode(&entries[i])
				if err != nil {
					return err
				}
				for _, c := range r.Changes {
					row.Main, row.Sub, row.Tombstone = c.Main, int64(c.Sub), c.Tombstone()
					if row.Tombstone {
						c.Version = mvcc.Version{}
					}
					row.KeyValue = mvcc.AppendKeyValue(row.KeyValue[:0], c.Key, &c.Version, entries[i].Value)
					if !yield(row, nil) {
						return errEnough
					}
				}
			}
			return nil
		})
		if err != nil && !errors.Is(err, errEnough) {
			yield(etcdfile.Row{}, err)
		}
	}
}

// AsFile returns the state as a snapshot, which is valid until the state is closed. If the state is no file yet, its live keys are
// written to a private folder in tempDir, or in TMPDIR for "". That file has no history and no alarms, and keeps no name.
func (s *State) AsFile(ctx context.Context, tempDir string) (*etcdfile.File, error) {
	if err := s.CheckExact(); err != nil {
		return nil, err
	}
	if file := cmp.Or(s.File, s.written); file != nil {
		return file, nil
	}
	dir, err := scratch.New(tempDir, "state")
	if err != nil {
		return nil, fmt.Errorf("set TMPDIR to a directory with enough space for the store: %w", err)
	}
	defer dir.Remove()
	path := filepath.Join(dir.Path, "db")
	sum := sha256.New()
	if err := s.writeLive(ctx, path, sum); err != nil {
		return nil, err
	}
	if err := etcdfile.AppendHash(path); err != nil {
		return nil, err
	}
	s.written, err = etcdfile.Open(path, etcdfile.Options{NeedHash: true})
	if err != nil {
		return nil, err
	}
	return s.written, checkRows(s.written, sum.Sum(nil))
}

// writeLive writes the file, and adds its rows to sum.
func (s *State) writeLive(ctx context.Context, path string, sum hash.Hash) error {
	m, err := s.Meta(ctx)
	if err != nil {
		return err
	}
	m.Compact = m.Revision
	return etcdfile.WriteFile(path, func(w *etcdfile.Writer) (*etcdfile.Meta, error) {
		var row etcdfile.Row
		return m, s.Live(ctx, func(key string, v *mvcc.Version, value []byte) error {
			row.Main, row.Sub = v.Main, int64(v.Sub)
			row.KeyValue = mvcc.AppendKeyValue(row.KeyValue[:0], key, v, value)
			sum.Write(row.KeyValue)
			return w.Add(row)
		})
	})
}

// checkRows reads a written file back. Later proofs compare only with the file, so they would miss a fault in it.
func checkRows(f *etcdfile.File, want []byte) error {
	sum := sha256.New()
	for row, err := range f.Rows() {
		if err != nil {
			return err
		}
		sum.Write(row.KeyValue)
	}
	if !bytes.Equal(sum.Sum(nil), want) {
		return errors.New("a temporary copy differs from its source: examine the disk and the memory")
	}
	return nil
}

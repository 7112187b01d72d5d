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
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// State is a store at one past moment.
type State struct {
	// At is the moment. Its time is zero if the source does not know it.
	At Point
	// Title says which moment it is, and where it comes from.
	Title string
	// Store and Timeline locate the state in a continuous backup. Both are zero for other sources.
	Store    archive.StoreID
	Timeline string
	// Notes are sentences for the user, about how the state differs from what they may expect.
	Notes []string
	// Inexact says what is of another moment than the keys. It is empty if the store really had this state.
	Inexact string
	// CompleteAfter is the revision after which the log has every change.
	CompleteAfter int64
	// Timed is set if the log has times, users and the ends of leases. The times count only after the revision TimedAfter.
	Timed      bool
	TimedAfter int64
	// File is set if the state is all of a file in etcd's format. A reader may then do without the log. The Source closes the file.
	File *etcdfile.File

	log     drivers.Log    // made from File on demand
	view    *archive.View  // the log, if it has faster ways to the index and the live values
	index   *mvcc.Index    // made on demand
	written *etcdfile.File // by AsFile
	// unreadable is why hasAuth got no index. Index then fails too, so that a second attempt cannot escape the check.
	unreadable error
}

// Log returns the read-only log up to the moment. Its positions begin at 1, and have no holes.
func (s *State) Log(ctx context.Context) (drivers.Log, error) {
	if s.log == nil {
		log, err := openSnapshotLog(ctx, s.File, 0)
		if err != nil {
			return nil, err
		}
		s.log = log
	}
	return s.log, nil
}

// NoSpill keeps the state from caching values in a temporary file. That suits a caller that reads each value once.
func (s *State) NoSpill() {
	if s.view != nil {
		s.view.NoSpill()
	}
}

// Index returns the keys, leases and users at the moment.
func (s *State) Index(ctx context.Context) (_ *mvcc.Index, err error) {
	if s.unreadable != nil {
		return nil, s.unreadable
	}
	if s.index == nil {
		if s.index, err = s.loadIndex(ctx); err != nil {
			return nil, err
		}
	}
	if err := s.index.CheckWhole(); err != nil {
		return nil, fmt.Errorf("at this moment %w. Choose another moment", err)
	}
	return s.index, nil
}

func (s *State) hasAuth(ctx context.Context) bool {
	if s.File != nil {
		return s.File.Meta().Auth.Enabled
	}
	ix, err := s.Index(ctx)
	s.unreadable = err
	return err == nil && ix.AuthEnabled()
}

func (s *State) loadIndex(ctx context.Context) (*mvcc.Index, error) {
	if s.view != nil {
		return s.view.Index(ctx)
	}
	log, err := s.Log(ctx)
	if err != nil {
		return nil, err
	}
	loader := mvcc.NewLoader()
	if err := log.Scan(ctx, drivers.ScanOptions{}, loader.LoadLean); err != nil {
		return nil, err
	}
	return loader.Finish(drivers.End{}), nil
}

// Live calls fn for each key that exists at the moment, in the order of the revisions. The state forgets its index, so that a long copy
// does not keep it in memory. A later call of Index would load it again.
func (s *State) Live(ctx context.Context, fn func(key string, v *mvcc.Version, value []byte) error) error {
	ix, err := s.Index(ctx)
	if err != nil {
		return err
	}
	s.index = nil
	if s.view != nil {
		return s.view.Live(ctx, ix, fn)
	}
	var keys []string
	var versions []*mvcc.Version
	for key, v := range ix.InLogOrder() {
		keys, versions = append(keys, key), append(versions, v)
	}
	return s.Values(ctx, versions, func(i int, value []byte) error { return fn(keys[i], versions[i], value) })
}

// Values are fetched in parts of at most this many bytes and versions. A single value may be larger.
const (
	partBytes    = 8 << 20
	partVersions = 4096
)

// Values calls fn with the value of each version, in order. A tombstone and the zero Version have an empty value.
func (s *State) Values(ctx context.Context, versions []*mvcc.Version, fn func(i int, value []byte) error) error {
	log, err := s.Log(ctx)
	if err != nil {
		return err
	}
	for from := 0; from < len(versions); {
		var positions []int64
		to := from
		for bytes := 0; to < len(versions) && to-from < partVersions && bytes < partBytes; to++ {
			if v := versions[to]; v.Size > 0 {
				positions = append(positions, v.Position)
				bytes += int(v.Size)
			}
		}
		values := make([][]byte, len(positions))
		if err := log.Values(ctx, positions, values); err != nil {
			return err
		}
		for ; from < to; from++ {
			var value []byte
			if versions[from].Size > 0 {
				value, values = values[0], values[1:]
			}
			if err := fn(from, value); err != nil {
				return err
			}
		}
	}
	return nil
}

// CheckExact returns an error unless the store really had this state. A new store must not begin with another one.
func (s *State) CheckExact() error {
	if s.Inexact != "" {
		return fmt.Errorf("%s has only the keys. %s. Name no moment, or bring the keys back with keelson rewind", s.Title, s.Inexact)
	}
	return nil
}

// Close releases the state.
func (s *State) Close() (err error) {
	if s.written != nil {
		err = s.written.Close()
	}
	if s.view != nil {
		err = errors.Join(err, s.view.Close())
	}
	return err
}

// The code below presents a State in etcd's format, for the readers that work on that.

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
	dir, err := disk.NewScratchDir(tempDir, "state")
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

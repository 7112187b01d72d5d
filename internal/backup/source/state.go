package source

import (
	"context"
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source/snapshotlog"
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
		log, err := snapshotlog.Open(ctx, s.File, 0)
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

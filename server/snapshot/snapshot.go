// Package snapshot writes a store as an etcd database file, for Maintenance.Snapshot and `etcdutl snapshot restore`.
//
// A slow client must not keep a read of the log open for long. So Maker.Open completes a file first, and Maker.Send
// puts into a file what its reader is too slow for. The file is written in a subdirectory of Options.Dir. A whole one is about as
// large as the live data plus the uncompacted history.
package snapshot

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/cespare/xxhash/v2"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Source is the part of sqllog.Store from which snapshots are made.
type Source interface {
	Snapshot(ctx context.Context, begin func() (func(*mvcc.Row) error, error)) (*mvcc.Index, error)
	Dump(ctx context.Context, begin func(*mvcc.Dump) (func(*mvcc.Row) error, error)) (*mvcc.Index, error)
}

// Options configures a Maker. All fields except Members are required.
type Options struct {
	Store Source
	// Dir is the directory for the files. It is created if needed.
	Dir string
	// Members returns the members of the cluster. Set this field if the log does not list the members.
	Members func() []*pb.Member
	// Raft returns the current term and index, as Status reports them.
	Raft   func() (term, index uint64)
	Logger *slog.Logger
}

// Maker makes snapshots. Maker.Open, Maker.Send and Maker.Take make one snapshot at a time. Maker.Write does not wait for other snapshots.
type Maker struct {
	o    Options
	turn chan struct{} // a lock: holds one element while a snapshot is made
}

// prefix starts the name of each work directory.
const prefix = "snapshot-"

// New returns a Maker, and removes files left by a crash. Two Makers must not share a directory.
func New(o Options) *Maker {
	entries, _ := os.ReadDir(o.Dir) // the directory may not exist yet
	for _, e := range entries {
		if !strings.HasPrefix(e.Name(), prefix) {
			continue
		}
		dir := filepath.Join(o.Dir, e.Name())
		if err := os.RemoveAll(dir); err != nil {
			o.Logger.Warn("an unfinished snapshot could not be removed", "path", dir, "error", err)
		}
	}
	return &Maker{o: o, turn: make(chan struct{}, 1)}
}

// Dir returns Options.Dir.
func (m *Maker) Dir() string { return m.o.Dir }

// Open makes a snapshot that includes every write committed before the call. It waits while another Open or Take writes its file.
// The file is already unlinked, so closing the stream frees its disk space.
func (m *Maker) Open(ctx context.Context) (*etcdfile.Stream, error) {
	f, err := m.makeUnlinked(ctx)
	return f.stream, err
}

// ErrAltered means that a file differs from the data written to it.
var ErrAltered = errors.New("snapshot: the file differs from what was written")

// Take is like Open, but also reads the file back to verify it, and returns its index. The snapshot's sha256 is not enough:
// that hash is computed from the file on disk, and so would match a damaged file too.
func (m *Maker) Take(ctx context.Context) (*etcdfile.Stream, *mvcc.Index, error) {
	f, err := m.makeUnlinked(ctx)
	if err != nil {
		return nil, nil, err
	}
	if err := f.check(ctx); err != nil {
		return nil, nil, errors.Join(err, f.stream.Close())
	}
	return f.stream, f.state, nil
}

func (m *Maker) makeUnlinked(ctx context.Context) (f file, err error) {
	err = m.inTurn(ctx, func() (int64, error) {
		dir, err := m.workDir()
		if err != nil {
			return 0, err
		}
		defer m.remove(dir)
		if f, err = m.make(ctx, filepath.Join(dir, "db")); err != nil {
			return 0, err
		}
		if err := f.stream.Unlink(); err != nil {
			m.o.Logger.Warn(notRemoved, "path", dir, "error", err)
		}
		return f.stream.Size(), nil
	})
	return f, err
}

const notRemoved = "a snapshot's file could not be removed"

func (m *Maker) workDir() (string, error) {
	if err := disk.MkdirAllSynced(m.o.Dir); err != nil {
		return "", err
	}
	return os.MkdirTemp(m.o.Dir, prefix)
}

func (m *Maker) remove(dir string) {
	if err := os.RemoveAll(dir); err != nil {
		m.o.Logger.Warn(notRemoved, "path", dir, "error", err)
	}
}

// inTurn waits for other snapshots, and calls fn.
func (m *Maker) inTurn(ctx context.Context, fn func() (size int64, err error)) error {
	select {
	case m.turn <- struct{}{}:
		defer func() { <-m.turn }()
	case <-ctx.Done():
		return ctx.Err()
	}
	start := time.Now()
	size, err := fn()
	if err != nil {
		return fmt.Errorf("snapshot: %w", err)
	}
	m.o.Logger.Info("made a database snapshot", "total-bytes", size, "took", time.Since(start))
	return nil
}

type file struct {
	stream *etcdfile.Stream
	state  *mvcc.Index
	sum    rowSum // the checksum of the rows written
}

// check reads the file back and compares it with the rows written.
func (f *file) check(ctx context.Context) error {
	sum := newRowSum()
	meta, err := f.stream.Check(func(r etcdfile.Row) error {
		sum.add(r)
		return ctx.Err()
	})
	switch {
	case err != nil:
		return fmt.Errorf("snapshot: %w", err)
	case sum.n != f.sum.n || sum.Sum64() != f.sum.Sum64() || meta.Revision != f.state.Rev:
		return fmt.Errorf("%w: %s up to revision %d instead of %d up to %d, or different ones", ErrAltered, human.Count(sum.n, "row"), meta.Revision, f.sum.n, f.state.Rev)
	}
	return nil
}

type rowSum struct {
	hash.Hash64
	n int64
}

func newRowSum() rowSum { return rowSum{Hash64: xxhash.New()} }

func (s *rowSum) add(r etcdfile.Row) {
	var head [25]byte
	binary.BigEndian.PutUint64(head[0:], uint64(r.Main))
	binary.BigEndian.PutUint64(head[8:], uint64(r.Sub))
	binary.BigEndian.PutUint64(head[16:], uint64(len(r.KeyValue)))
	if r.Tombstone {
		head[24] = 1
	}
	s.Write(head[:]) // never fails
	s.Write(r.KeyValue)
	s.n++
}

// Write writes a snapshot to path, which must not exist. The file lacks the sha256 that ends a streamed snapshot.
func (m *Maker) Write(ctx context.Context, path string) error {
	f, err := m.make(ctx, path)
	if err == nil {
		err = f.stream.Close()
	}
	if err != nil {
		return fmt.Errorf("snapshot: %w", err)
	}
	return nil
}

func (m *Maker) make(ctx context.Context, path string) (f file, _ error) {
	var w *etcdfile.Writer
	defer func() {
		if w != nil {
			_ = w.Close() // Finish reports the errors that matter
		}
	}()
	state, err := m.o.Store.Snapshot(ctx, func() (func(*mvcc.Row) error, error) {
		var err error
		if w != nil {
			if err = errors.Join(w.Close(), os.RemoveAll(path)); err != nil {
				return nil, err
			}
		}
		if w, err = etcdfile.Create(path); err != nil {
			return nil, err
		}
		f.sum = newRowSum()
		return func(r *mvcc.Row) error {
			if err := ctx.Err(); err != nil {
				return err
			}
			row := fileRow(r)
			f.sum.add(row)
			return w.Add(row)
		}, nil
	})
	if err != nil {
		return f, err
	}
	meta, err := m.meta(state)
	if err != nil {
		return f, err
	}
	if err := w.Finish(meta); err != nil {
		return f, err
	}
	f.stream, err = etcdfile.OpenStream(path)
	f.state = state
	return f, err
}

// meta returns all contents of the file except the rows.
func (m *Maker) meta(state *mvcc.Index) (*etcdfile.Meta, error) {
	term, index := m.o.Raft()
	meta := &etcdfile.Meta{
		Compact: state.Compact, Revision: state.Rev, Term: term, Index: index,
		Version: etcdfile.StorageVersion, ClusterVersion: etcdfile.StorageVersion,
		Auth:    etcdfile.Auth{Enabled: state.AuthEnabled(), Revision: uint64(state.AuthRev)},
		Lineage: state.Lineage().Seal(state.Rev, uint64(state.AuthRev)),
		Owner:   state.Standby().EncodeOwner(),
	}
	members := mvcc.Messages(state.Members())
	if m.o.Members != nil {
		members = m.o.Members()
	}
	var conf confState
	for _, one := range members {
		meta.Members = append(meta.Members, etcdfile.Member{
			ID: one.ID, Name: one.Name, PeerURLs: one.PeerURLs, ClientURLs: one.ClientURLs, IsLearner: one.IsLearner,
		})
		if one.IsLearner {
			conf.Learners = append(conf.Learners, one.ID)
		} else {
			conf.Voters = append(conf.Voters, one.ID)
		}
	}
	for _, gone := range state.RemovedMembers() {
		meta.Removed = append(meta.Removed, gone.ID)
	}
	for l := range state.Leases() {
		meta.Leases = append(meta.Leases, etcdfile.Lease{ID: l.ID, TTL: l.TTL, Remaining: l.Remaining})
	}
	for _, a := range state.Alarms() {
		meta.Alarms = append(meta.Alarms, &pb.AlarmMember{MemberID: a.Member, Alarm: pb.AlarmType(a.Type)})
	}
	for _, q := range state.Quotas() {
		meta.Quotas = append(meta.Quotas, q.Encode())
	}
	for _, u := range state.Users() {
		meta.Auth.Users = append(meta.Auth.Users, u.User)
	}
	for _, r := range state.Roles() {
		meta.Auth.Roles = append(meta.Auth.Roles, r.Role)
	}
	var err error
	meta.ConfState, err = json.Marshal(conf)
	return meta, err
}

// confState is Raft's configuration as etcd writes it in JSON.
type confState struct {
	Voters    []uint64 `json:"voters"`
	Learners  []uint64 `json:"learners,omitempty"`
	AutoLeave bool     `json:"auto_leave"`
}

// errReplaced means that the log was replaced after a snapshot's first bytes were sent.
var errReplaced = errors.New("the log was replaced while the snapshot was sent: try again")

// Send is like Open, but passes the stream to start before the snapshot is made. Another goroutine must read and close that stream.
// Send returns when the snapshot is made, however slow the reader is. If Send fails after start, so does the stream.
// Only a slow reader needs Options.Dir. So a server can still give its data away when its directory is deleted, full or read-only.
func (m *Maker) Send(ctx context.Context, start func(*etcdfile.Stream)) error {
	return m.inTurn(ctx, func() (size int64, err error) {
		var w *etcdfile.Writer
		var meta *etcdfile.Meta
		defer func() {
			if w != nil {
				_ = w.Close() // Finish reports the errors that matter
			}
		}()
		_, err = m.o.Store.Dump(ctx, func(d *mvcc.Dump) (_ func(*mvcc.Row) error, err error) {
			if w != nil {
				return nil, errReplaced
			}
			if meta, err = m.meta(d.Index()); err != nil {
				return nil, err
			}
			var stream *etcdfile.Stream
			var sent int64
			spill := func() (*os.File, error) { return m.unnamedFile(size, size-sent) }
			if w, stream, err = etcdfile.Pipe(etcdfile.Plan{Rows: d.Sizes(), Meta: meta}, spill); err != nil {
				return nil, err
			}
			size = stream.Size()
			start(stream)
			return func(r *mvcc.Row) error {
				sent += int64(len(r.KeyValue))
				return w.Add(fileRow(r))
			}, nil
		})
		if err != nil {
			return 0, err
		}
		return size, w.Finish(meta)
	})
}

// unnamedFile returns a file for the unsent rest of a snapshot. The store may be on the same disk. So the file must leave the reserve
// of a store that is as large as the whole snapshot.
func (m *Maker) unnamedFile(size, rest int64) (*os.File, error) {
	dir, err := m.workDir()
	if err != nil {
		return nil, err
	}
	defer m.remove(dir)
	left := disk.SpaceOf(dir)
	if left.Free -= rest; left.Free < 0 || left.InReserve(size) {
		return nil, &os.PathError{Op: "write", Path: m.o.Dir, Err: syscall.ENOSPC}
	}
	return os.CreateTemp(dir, "")
}

func fileRow(r *mvcc.Row) etcdfile.Row {
	return etcdfile.Row{Revision: etcdfile.Revision{Main: r.Main, Sub: int64(r.Sub)}, Tombstone: r.Tombstone, KeyValue: r.KeyValue}
}

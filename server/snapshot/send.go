package snapshot

import (
	"context"
	"errors"
	"os"
	"syscall"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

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
	left := mounts.SpaceOf(dir)
	if left.Free -= rest; left.Free < 0 || left.InReserve(size) {
		return nil, &os.PathError{Op: "write", Path: m.o.Dir, Err: syscall.ENOSPC}
	}
	return os.CreateTemp(dir, "")
}

func fileRow(r *mvcc.Row) etcdfile.Row {
	return etcdfile.Row{Revision: etcdfile.Revision{Main: r.Main, Sub: int64(r.Sub)}, Tombstone: r.Tombstone, KeyValue: r.KeyValue}
}

package migrate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/base/syncdir"
)

// snapshotTarget is a file in the format of etcdctl snapshot save.
type snapshotTarget struct{ *migration }

func (t *snapshotTarget) vacant(context.Context) error {
	switch _, err := os.Lstat(t.To.Where); {
	case err == nil:
		return fmt.Errorf("%w: %s", ErrNotEmpty, t.To.Where)
	case !errors.Is(err, fs.ErrNotExist):
		return err
	}
	return nil
}

func (t *snapshotTarget) plan(_ context.Context, c *Content, p *Plan) error {
	t.planLossless(c, p)
	p.Notes = append(p.Notes, "etcdutl snapshot restore "+t.To.Where+" --data-dir DIR makes an etcd data directory from it")
	return nil
}

// unfinished is the suffix of an incomplete file.
const unfinished = ".migrating"

func (t *snapshotTarget) write(ctx context.Context, f *etcdfile.File, c *Content) error {
	work := t.To.Where + unfinished
	if err := os.Remove(work); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	err := t.copy(ctx, work, f, c)
	if err == nil {
		err = etcdfile.AppendHash(work)
	}
	if err == nil {
		err = syncdir.RenameNoReplace(work, t.To.Where)
	}
	if _, stat := os.Lstat(work); stat == nil {
		err = errors.Join(err, os.Remove(work))
	}
	if err != nil {
		return err
	}
	return syncdir.Sync(filepath.Dir(t.To.Where))
}

// copy writes the rows of f to a new file. If the source has an unfinished compaction, the copy omits the compacted rows.
func (t *snapshotTarget) copy(ctx context.Context, path string, f *etcdfile.File, c *Content) error {
	return writeFile(path, func(w *etcdfile.Writer) (*etcdfile.Meta, error) {
		var n int64
		for row, err := range f.Rows() {
			if err != nil {
				return nil, err
			}
			if err := w.Add(row); err != nil {
				return nil, err
			}
			if n++; n%1024 == 0 {
				t.Progress("writing", n, c.Rows)
				if err := ctx.Err(); err != nil {
					return nil, err
				}
			}
		}
		meta := *f.Meta()
		complete(&meta)
		return &meta, nil
	})
}

// complete fills in the metadata that newer etcd versions expect. A file of etcd 3.4 has no term, members or version. A file
// converted from kine has no Raft state at all.
func complete(m *etcdfile.Meta) {
	m.Version = etcdfile.StorageVersion
	m.ClusterVersion = cmp.Or(m.ClusterVersion, etcdfile.StorageVersion)
	m.Index, m.Term = cmp.Or(m.Index, uint64(m.Revision)), cmp.Or(m.Term, 1)
	m.Auth.Revision = max(m.Auth.Revision, 1)
	if len(m.ConfState) == 0 {
		m.ConfState = []byte(`{"voters":[1],"auto_leave":false}`)
	}
}

// writeFile creates an etcd database file. fill adds the rows and returns the metadata.
func writeFile(path string, fill func(*etcdfile.Writer) (*etcdfile.Meta, error)) (err error) {
	w, err := etcdfile.Create(path)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, w.Close()) }()
	meta, err := fill(w)
	if err != nil {
		return err
	}
	return w.Finish(meta)
}

func (t *snapshotTarget) prove(ctx context.Context, _ *etcdfile.File, c *Content) (Proof, error) {
	return t.proveLossless(ctx, c)
}

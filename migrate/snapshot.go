package migrate

import (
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

func (t *snapshotTarget) write(ctx context.Context, f *etcdfile.File, _ *Content) error {
	work := t.To.Where + unfinished
	if err := syncdir.CreateWhole(t.To.Where, work, func() error { return t.writeSnapshot(ctx, work, f) }); err != nil {
		return err
	}
	return syncdir.Sync(filepath.Dir(t.To.Where))
}

// writeSnapshot copies f to a new file with a sha256. If the source has an unfinished compaction, the copy omits the compacted rows.
func (m *migration) writeSnapshot(ctx context.Context, path string, f *etcdfile.File) error {
	err := etcdfile.WriteFile(path, func(w *etcdfile.Writer) (*etcdfile.Meta, error) {
		return new(*f.Meta()).Complete(), m.eachRow(ctx, "writing", f, func(row *etcdfile.Row) error { return w.Add(*row) })
	})
	if err != nil {
		return err
	}
	return etcdfile.AppendHash(path)
}

func (t *snapshotTarget) prove(ctx context.Context, _ *etcdfile.File, c *Content) (Proof, error) {
	return t.proveLossless(ctx, c)
}

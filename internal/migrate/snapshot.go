package migrate

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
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
	if err := disk.CreateWhole(t.To.Where, work, func() error { return t.writeSnapshot(ctx, work, f) }); err != nil {
		return err
	}
	return disk.SyncDirectory(filepath.Dir(t.To.Where))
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

// hostedTarget is a store of "keelson host". It gets a snapshot. The host checks the file's sha256, writes new data, and compares them with
// the file row by row, before the store uses them.
type hostedTarget struct {
	*migration
	before, after *adminpb.StoreDataResponse
}

func (t *hostedTarget) upload(ctx context.Context, header *adminpb.StoreLoadHeader, file io.Reader) (*adminpb.StoreDataResponse, error) {
	header.Name, header.Replace = t.To.Where, t.Replace
	header.AcceptOpen = t.Accept
	resp, err := adminpb.Upload(ctx, t.Host, header, file)
	if err != nil {
		return nil, errors.New(status.Convert(err).Message())
	}
	return resp, nil
}

func (t *hostedTarget) vacant(ctx context.Context) (err error) {
	if t.Host == nil {
		return noPlace("%v needs a connection to its host", t.To)
	}
	t.before, err = t.upload(ctx, &adminpb.StoreLoadHeader{DryRun: true}, strings.NewReader(""))
	t.limit = t.before.GetQuota()
	return err
}

func (t *hostedTarget) plan(_ context.Context, c *Content, p *Plan) error {
	if quota := t.before.Quota; quota > 0 && c.Bytes > quota {
		return fmt.Errorf(`the keys and their history have %s, and the quota of %v is %s: compact the source, or run "keelson store set %s --quota SIZE"`,
			human.Count(c.Bytes, "byte"), t.To, human.Count(quota, "byte"), t.To.Where)
	}
	t.planLossless(c, p)
	p.Notes = append(p.Notes, t.before.Notes...)
	if t.before.OldKeys > 0 {
		p.Notes = append(p.Notes, fmt.Sprintf("the store's %s are replaced, and kept for a day", human.Count(t.before.OldKeys, "key")))
	}
	if t.before.OldRevision > 1 {
		p.Notes = append(p.Notes, "the store has been used, so the copy's revision is then raised and compacted: clients list again, and older revisions cannot be read")
	}
	if c.auth {
		p.Notes = append(p.Notes, "authentication stays on: a client needs a password, or a certificate whose common name is a user")
	}
	if c.Alarms > 0 {
		p.Notes = append(p.Notes, "the store may refuse writes because of an alarm: keelson status has its remedy")
	}
	if t.before.Suspended {
		p.Notes = append(p.Notes, "the store is suspended, and stays so")
	}
	return nil
}

func (t *hostedTarget) write(ctx context.Context, f *etcdfile.File, c *Content) error {
	path := t.temp()
	if err := t.writeSnapshot(ctx, path, f); err != nil {
		return err
	}
	copied, err := etcdfile.Open(path, etcdfile.Options{NeedHash: true})
	if err != nil {
		return err
	}
	defer copied.Close()
	switch back, err := t.summarize(ctx, "reading the copy back", copied); {
	case err != nil:
		return err
	case back.digest() != c.digest():
		return fmt.Errorf("%w: the temporary copy, which was not sent", ErrDiffers)
	}
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	t.after, err = t.upload(ctx, new(adminpb.StoreLoadHeader), &sending{Reader: io.NewSectionReader(copied, 0, info.Size()), report: func(done int64) {
		t.Progress("sending (bytes)", done, info.Size())
	}})
	return err
}

// prove has little left to do. The hash is that of the file, which the host has found equal to the new data.
func (t *hostedTarget) prove(_ context.Context, _ *etcdfile.File, c *Content) (Proof, error) {
	return Proof{
		Of: "all revisions, keys and values, leases, alarms, users and roles, as the host has read them back", HashKV: t.after.Hashkv,
		Source: c.digest(), Target: Digest{Revision: t.after.SourceRevision, Rows: t.after.Rows, Keys: t.after.Keys, Hash: c.hash},
	}, nil
}

// sending reports how much has been read.
type sending struct {
	io.Reader
	done   int64
	report func(done int64)
}

func (s *sending) Read(b []byte) (int, error) {
	n, err := s.Reader.Read(b)
	s.done += int64(n)
	s.report(s.done)
	return n, err
}

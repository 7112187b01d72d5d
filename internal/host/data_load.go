package host

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/lineage/headroom"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
)

// A file is larger than its rows. It may have fileFactor times the store's quota, and fileSlack more.
const fileFactor, fileSlack = 4, 16 << 20

// Load implements keelson.v1.StoreData.
func (d dataService) Load(stream adminpb.StoreData_LoadServer) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	header := first.Header
	if header == nil || len(first.Data) > 0 || header.NewRevision != 0 && !header.Raise {
		return status.Error(codes.InvalidArgument, "the first message must have only the header, and new_revision needs raise")
	}
	resp, err := d.call(stream.Context(), header.Name, func(ctx context.Context, r *replacement) error {
		if err := r.checkOld(ctx, header.Replace); err != nil {
			return err
		}
		file, size, err := r.receive(stream)
		if err != nil {
			return err
		}
		defer file.Close()
		if size == 0 && header.DryRun {
			return nil
		}
		f, err := etcdfile.FromFile(file, etcdfile.Options{NeedHash: !header.SkipHash, SkipHash: header.SkipHash})
		if err != nil {
			return fmt.Errorf("the snapshot that has arrived: %w", errors.Unwrap(err))
		}
		return r.load(ctx, header, f)
	})
	if err != nil {
		return err
	}
	return stream.SendAndClose(resp)
}

// receive saves the rest of a stream in a file without a name.
func (r *replacement) receive(stream adminpb.StoreData_LoadServer) (_ *os.File, size int64, err error) {
	dir := os.TempDir()
	if r.database == nil {
		dir = r.settings.storesDir
	}
	file, err := os.CreateTemp(dir, ".keelson-upload-*")
	if err != nil {
		return nil, 0, fmt.Errorf("the host cannot save the snapshot: %w", err)
	}
	for err = os.Remove(file.Name()); err == nil; {
		var part *adminpb.StoreLoadRequest
		if part, err = stream.Recv(); errors.Is(err, io.EOF) {
			return file, size, nil
		}
		size += int64(len(part.GetData()))
		switch quota := r.resp.Quota; {
		case err != nil:
		case quota > 0 && (size-fileSlack)/fileFactor > quota:
			err = r.errQuota(fmt.Sprintf("the file has more than %s", units.Count(size, "byte")))
		default:
			_, err = file.Write(part.Data)
		}
	}
	return nil, 0, errors.Join(err, file.Close())
}

func (r *replacement) errQuota(what string) error {
	return fmt.Errorf(`%s, and the store's quota is %s: raise it with "keelson store set %s --quota SIZE"`, what, units.Count(r.resp.Quota, "byte"), r.entry.Name)
}

func (r *replacement) load(ctx context.Context, header *adminpb.StoreLoadHeader, f *etcdfile.File) error {
	var size int64
	for row, err := range f.Rows() {
		if err != nil {
			return err
		}
		size += int64(len(row.KeyValue))
	}
	if r.resp.Quota > 0 && size > r.resp.Quota {
		return r.errQuota("the keys and their history have " + units.Count(size, "byte"))
	}
	request := r.loadRequest(ctx, header, f)
	if header.DryRun {
		result, err := restore.Preview(ctx, request)
		r.record(request, result)
		return err
	}
	if err := restore.Check(ctx, request); err != nil {
		return err
	}
	return r.replace(ctx, func(ctx context.Context, into restore.Target) error {
		// Clients could write until the store was suspended. It may have keys now, and a higher revision.
		if err := r.checkOld(ctx, header.Replace); err != nil {
			return err
		}
		request := r.loadRequest(ctx, header, f)
		result, err := into.Restore(ctx, request)
		r.record(request, result)
		return err
	})
}

// loadRequest describes the restore of a file. Call checkOld first.
func (r *replacement) loadRequest(ctx context.Context, header *adminpb.StoreLoadHeader, f *etcdfile.File) restore.Request {
	request := restore.Request{From: source.FromFile(f, ""), AsIs: !header.Raise, Revision: header.NewRevision}
	request.From.Careful, request.From.HadAuth = !header.AcceptOpen, r.hadAuth
	request.Seen, request.Replaced = r.seen(ctx)
	request.Seen = max(request.Seen, header.SeenRevision)
	if request.AsIs && request.Seen > 1 { // the store's clients have cached other data, so even a move must make them list again
		request.Revision = headroom.First(headroom.Restored, max(request.Seen, f.Meta().Revision), r.hosting.Now())
	}
	return request
}

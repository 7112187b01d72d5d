package host

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"filippo.io/age"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/host/admin"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The code below has what the calls of keelson.v1.StoreData share. Their rules:
//
//   - What can be checked is checked before the store is suspended, so that a wrong command causes no outage. What may have changed since
//     is checked again afterwards.
//   - The old data are only read, and a restore works without them.
//   - A raised revision is above that of the source, of the old data with their lost writes, and of all timelines in the store's own
//     backup. So no client sees one revision with two contents.

// maxReplacing is how many stores get new data at a time on one host. The other calls wait, and their stores serve meanwhile.
const maxReplacing = 2

type dataService struct {
	adminpb.UnimplementedStoreDataServer
	*Host
}

// replacement is one call.
type replacement struct {
	*Host
	entry   *catalog.Entry // has the location of the old data
	resp    *adminpb.StoreDataResponse
	marked  int64            // the lost revision that the old data record, or 0
	lineage *lineage.Lineage // of the old data, or nil
	hadAuth bool             // the old data have authentication on
}

// call finds a store that may get new data, and calls fn. A panic ends only this call.
func (h *Host) call(ctx context.Context, name string, fn func(context.Context, *replacement) error) (*adminpb.StoreDataResponse, error) {
	// Show has the words for a name that is wrong.
	if _, err := h.service.Show(ctx, &adminpb.StoreRequest{Name: name}); err != nil {
		return nil, err
	}
	r := &replacement{Host: h, resp: new(adminpb.StoreDataResponse)}
	ctx = contain.With(ctx, func(err error) {
		h.logger.Error("new data for a store have caused a panic", "store", name, "error", err)
	})
	err := r.find(ctx, name)
	if err == nil {
		err = contain.Call(ctx, func() error { return fn(ctx, r) })
	}
	if _, coded := status.FromError(err); !coded {
		err = status.Error(codes.FailedPrecondition, err.Error())
	}
	if err != nil {
		return nil, err
	}
	return r.resp, nil
}

// find reads the store's entry.
func (r *replacement) find(ctx context.Context, name string) error {
	all, err := r.catalog.Read(ctx, 0)
	if err != nil {
		return status.Errorf(codes.Unavailable, "read the catalog: %v", err)
	}
	e := all.Stores[name]
	switch {
	case e == nil || r.entry != nil && e.ID != r.entry.ID:
		return fmt.Errorf("the store %q was deleted meanwhile", name)
	case e.State == catalog.Deleted:
		return fmt.Errorf(`the store %q is deleted: run "keelson store resume %[1]s" first`, name)
	case e.State == catalog.Damaged:
		return fmt.Errorf("the store %q: %s", name, admin.DamageAdvice)
	case e.State == catalog.Creating:
		return fmt.Errorf(`the store %q is still being created: run "keelson store create" again`, name)
	}
	r.entry = e
	r.resp.Quota = max(r.hosting.Quota(tenantOf(e)), 0)
	r.resp.Suspended = e.State == catalog.Suspended && e.Replacing.Former != catalog.Active
	r.resp.OldFlags, _ = r.Describe(e)
	return nil
}

func (r *replacement) note(format string, args ...any) {
	r.resp.Notes = append(r.resp.Notes, strings.ToValidUTF8(fmt.Sprintf(format, args...), "\ufffd"))
}

// identitiesWith returns the keys that may open a backup: those of a request's --backup-identity-file, and then the host's.
func (h *Host) identitiesWith(file string) ([]age.Identity, error) {
	if file == "" {
		return slices.Clone(h.keys), nil
	}
	given, err := agekeys.ParseIdentities([]byte(file))
	if err != nil {
		return nil, fmt.Errorf("--backup-identity-file: %w", err)
	}
	return append(given, h.keys...), nil
}

// replace suspends the store, and calls fill. The notes of the earlier checks are dropped, because fill repeats those.
func (r *replacement) replace(ctx context.Context, fill func(context.Context, restore.Target) error) error {
	select {
	case r.replacing <- struct{}{}:
		defer func() { <-r.replacing }()
	case <-ctx.Done():
		return ctx.Err()
	}
	return r.service.Replace(ctx, r.entry.Name, func(ctx context.Context, next *catalog.Entry) error {
		r.resp.Notes = nil
		err := r.find(ctx, next.Name)
		if err == nil {
			err = contain.Call(ctx, func() error { return fill(ctx, r.hosting.RestoreTarget(tenantOf(next))) })
		}
		if err != nil {
			return status.Errorf(codes.FailedPrecondition, "%v. The store is as it was", err)
		}
		return nil
	})
}

// readOldData returns the state of the store's present data.
func (r *replacement) readOldData(ctx context.Context) (ix *mvcc.Index, err error) {
	r.mu.Lock()
	if t := r.tenants[r.entry.Name]; t != nil && t.isLoaded() && !t.stopping && t.entry.Location == r.entry.Location {
		ix = t.hosted.Store().Data.Index()
	}
	r.mu.Unlock()
	if ix == nil {
		err = contain.Call(ctx, func() (err error) {
			ix, err = r.hosting.Index(ctx, tenantOf(r.entry))
			return err
		})
	}
	r.resp.OldRevision = 0
	r.resp.OldKeys = 0
	r.lineage = nil
	if err == nil {
		r.resp.OldRevision = ix.Rev
		r.resp.OldKeys = ix.Keys()
		r.marked = loss.Marked(ix.Alarms())
		r.lineage = ix.Lineage()
		r.hadAuth = ix.AuthEnabled()
	}
	return ix, err
}

// lostWrites reports whether the entry or the old data record a loss of writes. Call checkOld first.
func (r *replacement) lostWrites() bool { return r.entry.Lost > 0 || r.marked > 0 }

// checkOld reads the present data. It refuses data that another program has open. Unless they may be replaced, it also refuses data
// that are not known to be empty.
func (r *replacement) checkOld(ctx context.Context, mayReplace bool) error {
	const remedy = "--replace discards its data, after keeping it for a day"
	if !r.entry.Exists() {
		return nil // the store is being recovered
	}
	// This host itself may hold the lock: for a client, or for a visit that uploads a pending backup.
	mayBeVisited := r.entry.Replacing.Location == "" && r.hasPendingBackup(r.entry.Location)
	mayRun := r.entry.State == catalog.Active || mayBeVisited
	ix, err := r.readOldData(ctx)
	switch locked := errors.Is(err, drivers.ErrLocked); {
	case ctx.Err() != nil:
		return ctx.Err()
	case locked && mayRun:
		return nil // the store is being loaded or unloaded, and the second check decides
	case locked:
		return fmt.Errorf("another program has the data of the store %q open: stop it (%w)", r.entry.Name, err)
	case err != nil && mayReplace:
		r.note("The old data cannot be read (%v). The store's clients must not have seen a revision above the new one.", err)
		return nil
	case err != nil:
		return fmt.Errorf("the store %q cannot be read (%w): %s", r.entry.Name, err, remedy)
	case mayReplace:
		return nil
	case r.lostWrites():
		return fmt.Errorf("the store %q has lost writes, so its clients may have seen higher revisions: %s", r.entry.Name, remedy)
	}
	if users := len(ix.Metadata().Users); ix.Keys() > 0 || users > 0 {
		return fmt.Errorf("the store %q has %s and %s: %s", r.entry.Name, human.Count(ix.Keys(), "key"), human.Count(users, "user"), remedy)
	}
	return nil
}

// seen returns the highest revision that the store's clients may have seen, and the points of its data and backups.
// Call checkOld first.
func (r *replacement) seen(ctx context.Context) (reached int64, points []lineage.Point) {
	reached, points = max(r.resp.OldRevision, r.marked, r.lostRevision(ctx, r.entry)), r.lineage.Points()
	switch own, err := r.list(ctx, r.entry.ID); {
	case errors.Is(err, errNoPlace):
	case err != nil && r.resp.OldRevision == 0:
		r.note("The store's own backup cannot be listed (%v), so the new revision may be too low.", err)
	case err == nil:
		inPlace, err := source.HistoriesIn(ctx, own)
		if err != nil && r.resp.OldRevision == 0 {
			r.note("The store's snapshots may have higher revisions: %v.", err)
		}
		for _, h := range inPlace {
			reached, points = max(reached, h.Reached), append(points, h.Points...)
		}
	}
	return reached, points
}

// record puts the result of a restore or of its preview into the response.
func (r *replacement) record(request restore.Request, result restore.Result) {
	r.resp.SourceRevision = result.At.Revision
	r.resp.Revision = result.Revision
	r.resp.Keys = result.Keys
	r.resp.Leases = result.Leases
	r.resp.Rows = result.Rows
	r.resp.Hashkv = result.Hash
	switch alarms := human.Count(result.Alarms, "alarm"); {
	case result.Alarms == 0:
	case request.AsIs:
		r.note("The data has %s, so the store may refuse writes: keelson status has the remedy.", alarms)
	default:
		r.note("The store had %s at that moment. The restored one has none.", alarms)
	}
}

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
			err = r.errQuota(fmt.Sprintf("the file has more than %s", human.Count(size, "byte")))
		default:
			_, err = file.Write(part.Data)
		}
	}
	return nil, 0, errors.Join(err, file.Close())
}

func (r *replacement) errQuota(what string) error {
	return fmt.Errorf(`%s, and the store's quota is %s: raise it with "keelson store set %s --quota SIZE"`, what, human.Count(r.resp.Quota, "byte"), r.entry.Name)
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
		return r.errQuota("the keys and their history have " + human.Count(size, "byte"))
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
		request.Revision = lineage.FirstRevision(lineage.CauseRestored, max(request.Seen, f.Meta().Revision), r.hosting.Now())
	}
	return request
}

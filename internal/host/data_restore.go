package host

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
)

var errNoPlace = errors.New("the host keeps no backups: start it with --backup-continuous and --backup-to, or restore a file with --from")

// backupRestore is one call of Restore.
type backupRestore struct {
	*replacement
	request    *adminpb.StoreRestoreRequest
	identities []age.Identity
}

// Restore implements keelson.v1.StoreData.
func (d dataService) Restore(ctx context.Context, request *adminpb.StoreRestoreRequest) (*adminpb.StoreDataResponse, error) {
	return d.call(ctx, request.Name, func(ctx context.Context, base *replacement) error {
		ctx = restore.Patiently(ctx, d.logger.With("store", request.Name))
		r := &backupRestore{replacement: base, request: request}
		if err := r.check(ctx); err != nil || request.DryRun {
			return withRemedy(err)
		}
		return r.replace(ctx, func(ctx context.Context, into restore.Target) error {
			return withRemedy(r.fill(ctx, into))
		})
	})
}

// check reads the folder and the keys of the request, and previews the restore.
func (r *backupRestore) check(ctx context.Context) (err error) {
	r.request.Folder = strings.TrimSuffix(r.request.Folder, "/") // as a shell completes it
	if f := r.request.Folder; strings.ContainsAny(f, `/\`) || strings.HasPrefix(f, ".") {
		return fmt.Errorf("--backup-folder %.80q is not the name of a folder: give only the last part of the path, such as %s", f, r.entry.ID)
	}
	if r.identities, err = r.identitiesWith(r.request.Identities); err != nil {
		return err
	}
	return r.carryOut(ctx, restore.Preview)
}

// choose lists the backup, and describes its restore.
func (r *backupRestore) choose(ctx context.Context) (request restore.Request, _ error) {
	q, folder := r.request, cmp.Or(r.request.Folder, r.entry.ID)
	listed, err := r.list(ctx, folder)
	if err != nil {
		return request, err
	}
	from, err := source.FromListing(listed, source.Options{Store: q.BackupStore, Identities: source.Keys(r.identities)})
	switch {
	case errors.Is(err, archive.ErrNoBackup) && len(listed.Stores) == 0:
		return request, fmt.Errorf("%w. %s", err, cmp.Or(r.otherFolders(ctx), "--backup-folder names the backup of another store, and --from a scheduled snapshot."))
	case err != nil:
		return request, err
	}
	if err := r.checkOld(ctx, true); err != nil {
		return request, err
	}
	request = restore.Request{
		From: from, At: source.Moment{Revision: q.Revision, Timeline: strings.TrimSpace(q.Timeline)}, AcceptLoss: q.AcceptLoss,
		Revision: q.NewRevision,
		Opened: func(s *source.State) {
			for _, note := range s.Notes {
				r.note("%s", note)
			}
			r.resp.SourceUnixMs = s.At.Time.UnixMilli()
			r.resp.Source = fmt.Sprintf("the folder %s, timeline %s", folder, s.Timeline)
		},
	}
	request.Seen, request.Replaced = r.seen(ctx)
	if q.UnixMs != nil {
		request.At.Time = time.UnixMilli(*q.UnixMs)
	}
	from.Careful, from.HadAuth = !q.AcceptOpen, r.hadAuth
	if folder != r.entry.ID {
		request.Store = tenantOf(r.entry).BackupStore()
		return request, nil
	}
	// A restore is the remedy for lost writes. But a held store uploads nothing, so its backup may lack even more than the database.
	backupIsOlder := len(from.Spans) > 0 && from.Reached() < r.resp.OldRevision
	if request.WantsNewest() && r.lostWrites() && backupIsOlder {
		return request, fmt.Errorf(`the backup ends at revision %d, and the store still has revision %d. To keep the store's data, run `+
			`"keelson store accept %s". To restore the older data, give --timeline %s`, from.Reached(), r.resp.OldRevision, r.entry.Name, from.Spans[0].Timeline)
	}
	return request, nil
}

// fill lists the backup again, because the store has uploaded its last changes while it stopped.
func (r *backupRestore) fill(ctx context.Context, into restore.Target) error {
	return r.carryOut(ctx, into.Restore)
}

// carryOut lists the backup, and makes the restore or its preview.
func (r *backupRestore) carryOut(ctx context.Context, run func(context.Context, restore.Request) (restore.Result, error)) error {
	request, err := r.choose(ctx)
	if err != nil {
		return err
	}
	result, err := run(ctx, request)
	if err != nil {
		return err
	}
	r.record(request, result)
	r.warnIfPurged(ctx)
	r.adviseIfEmpty(ctx)
	return nil
}

// adviseIfEmpty helps an operator who has created a lost store again, and restores the backup of that empty store.
func (r *backupRestore) adviseIfEmpty(ctx context.Context) {
	if r.resp.Keys == 0 && r.entry.Exists() {
		r.note("%s", strings.TrimSpace("The backup has no keys at that moment. "+r.otherFolders(ctx)))
	}
}

// list lists a folder of the host's place for backups.
func (h *Host) list(ctx context.Context, folder string) (*archive.Catalog, error) {
	place, err := h.hosting.Backups(folder)
	if err != nil || place == nil {
		return nil, cmp.Or(err, errNoPlace)
	}
	return archive.List(ctx, place)
}

func withRemedy(err error) error { return source.Advisor{Reader: source.HostRestore}.Explain(err) }

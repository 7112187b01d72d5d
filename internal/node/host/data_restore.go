package host

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"filippo.io/age"

	"github.com/keelson-io/keelson/internal/admin/adminpb"
	"github.com/keelson-io/keelson/internal/archive"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/catalog"
	"github.com/keelson-io/keelson/internal/catalogbackup"
	"github.com/keelson-io/keelson/internal/restore"
)

var errNoPlace = errors.New("the host keeps no backups: start it with --backup-continuous and a place, or restore a file with --snapshot")

// backupRestore is one call of Restore.
type backupRestore struct {
	*replacement
	request    *adminpb.StoreRestoreRequest
	identities []age.Identity
	backup     *archive.Store
}

// Restore implements keelson.v1.StoreData.
func (d dataService) Restore(ctx context.Context, request *adminpb.StoreRestoreRequest) (*adminpb.StoreDataResponse, error) {
	return d.call(ctx, request.Name, func(ctx context.Context, base *replacement) error {
		ctx = restore.Patiently(ctx, d.logger.With("store", request.Name))
		r := &backupRestore{replacement: base, request: request}
		if err := r.check(ctx); err != nil || request.DryRun {
			return withRemedy(err)
		}
		return r.replace(ctx, func(ctx context.Context, site restore.Site) error { return withRemedy(r.fill(ctx, site)) })
	})
}

func (r *backupRestore) check(ctx context.Context) (err error) {
	r.request.Folder = strings.TrimSuffix(r.request.Folder, "/") // as a shell completes it
	if f := r.request.Folder; strings.ContainsAny(f, `/\`) || strings.HasPrefix(f, ".") {
		return fmt.Errorf("--backup-folder %.80q is not the name of a folder: give only the last part of the path, such as %s", f, r.entry.ID)
	}
	if r.request.Identities != "" {
		if r.identities, err = agekeys.ParseIdentities([]byte(r.request.Identities)); err != nil {
			return fmt.Errorf("--backup-identity-file: %w", err)
		}
	}
	r.identities = append(r.identities, r.keys...)
	if err := r.choose(ctx); err != nil {
		return err
	}
	v, err := r.view(ctx)
	if err != nil {
		return err
	}
	defer v.Close()
	ix, err := v.Index(ctx)
	if err == nil {
		r.resp.Keys, r.resp.Leases = ix.Keys(), int64(len(ix.Metadata().Leases))
		r.doubtEmpty(ctx)
	}
	return err
}

// choose lists the backup, and sets the new revision.
func (r *backupRestore) choose(ctx context.Context) error {
	listed, err := r.list(ctx, cmp.Or(r.request.Folder, r.entry.ID))
	if err != nil {
		return err
	}
	switch r.backup, err = listed.Choose(r.request.BackupStore); {
	case errors.Is(err, archive.ErrNoBackup) && len(listed.Stores) == 0:
		return fmt.Errorf("%w. %s", err, cmp.Or(r.otherFolders(ctx), "--backup-folder names the backup of another store, and --snapshot a scheduled backup."))
	case err != nil:
		return err
	}
	if err := r.checkOld(ctx, true); err != nil {
		return err
	}
	if err := r.checkNewest(ctx, listed); err != nil {
		return err
	}
	return r.raise(ctx, r.backup.Revision(), r.request.NewRevision)
}

// checkNewest refuses to pass over newer data, unless an operator has named a moment or a timeline. Call checkOld first.
func (r *backupRestore) checkNewest(ctx context.Context, listed *archive.Catalog) error {
	q := r.request
	if q.AcceptLoss || q.Revision != 0 || q.UnixMs != nil || strings.TrimSpace(q.Timeline) != "" {
		return nil
	}
	if err := restore.CheckNewest(ctx, listed, r.backup, r.identities); err != nil {
		return err
	}
	// A restore is the remedy for lost writes. But a held store uploads nothing, so its backup may lack even more than the database.
	own := cmp.Or(q.Folder, r.entry.ID) == r.entry.ID
	if r.lostWrites() && own && r.backup.Revision() < r.resp.OldRevision {
		return fmt.Errorf(`the backup ends at revision %d, and the store still has revision %d. To keep the store's data, run `+
			`"keelson store accept %s". To restore the older data, give --to latest`, r.backup.Revision(), r.resp.OldRevision, r.entry.Name)
	}
	return nil
}

func (r *backupRestore) view(ctx context.Context) (*archive.View, error) {
	at := archive.Moment{Revision: r.request.Revision, Timeline: r.request.Timeline}
	if r.request.UnixMs != nil {
		at.Time = time.UnixMilli(*r.request.UnixMs)
	}
	v, err := r.backup.Open(ctx, archive.OpenOptions{At: at, Identities: r.identities})
	if err != nil {
		return nil, err
	}
	for _, note := range v.Notes {
		r.note("%s", note)
	}
	r.resp.SourceRevision, r.resp.SourceUnixMs = v.At.Revision, v.At.Time.UnixMilli()
	r.resp.Source = fmt.Sprintf("the folder %s, timeline %s", cmp.Or(r.request.Folder, r.entry.ID), v.Timeline)
	return v, nil
}

// fill lists the backup again, because the store has uploaded its last changes while it stopped.
func (r *backupRestore) fill(ctx context.Context, site restore.Site) error {
	if err := r.choose(ctx); err != nil {
		return err
	}
	b := restore.Backup{Revision: r.resp.Revision, Open: func() (*archive.View, error) { return r.view(ctx) }}
	if f := r.request.Folder; f != "" && f != r.entry.ID {
		b.Store = tenantOf(r.entry).BackupStore()
	}
	restored, err := site.Restore(ctx, b)
	if err != nil {
		return err
	}
	r.resp.Keys, r.resp.Leases = restored.Keys, restored.Leases
	if restored.Alarms > 0 {
		r.note("The store had %s at that moment. Now it has none.", units.Count(restored.Alarms, "alarm"))
	}
	r.doubtEmpty(ctx)
	return nil
}

// doubtEmpty helps an operator who has created a lost store again, and restores the backup of that empty store.
func (r *backupRestore) doubtEmpty(ctx context.Context) {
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

// otherFolders returns a sentence about the backups of earlier stores with the same name, or "".
func (r *backupRestore) otherFolders(ctx context.Context) string {
	place, err := r.hosting.Backups("")
	if err != nil {
		return ""
	}
	folders := foldersOf(ctx, place, r.entry)
	delete(folders, r.entry.ID)
	delete(folders, r.request.Folder)
	if len(folders) == 0 {
		return ""
	}
	return "Earlier stores of this name have backups. Give one as --backup-folder: " + strings.Join(slices.Sorted(maps.Keys(folders)), ", ")
}

// foldersOf returns the folders of all stores that have had an entry's name. The result is only a hint, so it may be incomplete.
func foldersOf(ctx context.Context, place archive.Objects, e *catalog.Store) map[string]bool {
	history, _ := (&catalogbackup.Backup{Place: place}).History(ctx, e.Name)
	folders := history.IDs()
	// Earlier releases saved no entries. A directory bucket refuses this prefix, and a listing of all stores would take too long.
	_ = place.ListObjects(ctx, e.ID[:strings.LastIndex(e.ID, "_")+1], func(name string, _ int64) {
		if folder, _, ok := strings.Cut(name, "/"); ok {
			folders[folder] = true
		}
	})
	return folders
}

// withRemedy adds what the operator can do to an error of package archive.
func withRemedy(err error) error {
	const list = `"keelson backup list", with the flags that "keelson store show" prints,`
	remedy := ""
	switch {
	case errors.Is(err, archive.ErrNoIdentity), errors.Is(err, archive.ErrWrongKey):
		remedy = "Give the file with its secret key as --backup-identity-file"
	case errors.Is(err, archive.ErrSeveralStores):
		remedy = "Choose one with --backup-store"
	case errors.As(err, new(*restore.NewerSnapshotError)):
		remedy = "Give it as --snapshot, or accept the loss with --to latest"
	case errors.As(err, new(*archive.BuriedError)):
		remedy = "Choose one with --timeline, or accept the loss with --to latest. " + list + " shows the timelines"
	case restore.PassesOver(err), errors.Is(err, archive.ErrNoTimeline):
		remedy = "Choose one with --timeline. " + list + " shows them"
	case errors.As(err, new(*archive.NotWholeError)), errors.As(err, new(*archive.BadObjectError)):
		remedy = "Give another moment as --to. " + list + " shows what can be restored"
	default:
		return err
	}
	return fmt.Errorf("%w. %s", err, remedy)
}

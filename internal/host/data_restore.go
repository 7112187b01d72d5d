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

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/host/catalog"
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

// The code below tells the backups of stores with the same name apart. A name may have passed from one customer to another.

// fate is what the backup of the catalog says about a store. The likeliest to be wanted comes first.
type fate int

const (
	fatePresent fate = iota
	fateReplaced
	fateUnknown
	fatePurged
)

func (f fate) String() string {
	return [...]string{
		fatePresent:  "present in the backup of the catalog",
		fateReplaced: "replaced by a later store of this name, which may be another customer's",
		fateUnknown:  "not in the backup of the catalog",
		fatePurged:   "purged, so it may be another customer's",
	}[f]
}

// otherFolders returns a sentence about the backups of earlier stores with the same name, or "".
func (r *backupRestore) otherFolders(ctx context.Context) string {
	place, err := r.hosting.Backups("")
	if err != nil {
		return ""
	}
	fates := foldersOf(ctx, place, r.entry)
	delete(fates, r.entry.ID)
	delete(fates, r.request.Folder)
	var offers []string
	for _, folder := range slices.SortedFunc(maps.Keys(fates), func(a, b string) int { return cmp.Or(cmp.Compare(fates[a], fates[b]), cmp.Compare(a, b)) }) {
		offers = append(offers, fmt.Sprintf("%s (%s; %s)", folder, fates[folder], r.reachOf(ctx, folder)))
	}
	if len(offers) == 0 {
		return ""
	}
	return "Earlier stores of this name have backups. Give one as --backup-folder: " + strings.Join(offers, ", ")
}

// reachOf says where the backup in a folder ends.
func (h *Host) reachOf(ctx context.Context, folder string) string {
	listed, err := h.list(ctx, folder)
	if err != nil {
		return "its folder cannot be listed"
	}
	var ends []archive.Point
	for _, store := range listed.Stores {
		ends = append(ends, store.Timelines[0].Reached)
	}
	if len(ends) == 0 {
		return "it has no continuous backup"
	}
	return "its backup ends at " + slices.MaxFunc(ends, func(a, b archive.Point) int { return a.Time.Compare(b.Time) }).String()
}

// warnIfPurged says so if the chosen folder is that of a purged store with the same name.
func (r *backupRestore) warnIfPurged(ctx context.Context) {
	folder := r.request.Folder
	if folder == "" || folder == r.entry.ID {
		return
	}
	if place, err := r.hosting.Backups(""); err == nil && savedFates(ctx, place, r.entry.Name)[folder] == fatePurged {
		r.note("WARNING: The folder %s is the backup of an earlier store %s, which was purged. Make sure that the data is this customer's.", folder, r.entry.Name)
	}
}

// savedFates returns the stores that have had a name, by folder. The result is empty if the backup of the catalog cannot be listed.
func savedFates(ctx context.Context, place destination.Target, name string) map[string]fate {
	history, _ := (&catalog.Backup{Place: place}).History(ctx, name)
	fates := map[string]fate{}
	for id, present := range history.Stores {
		switch {
		case present:
			fates[id] = fatePresent
		case history.Purged(id):
			fates[id] = fatePurged
		default:
			fates[id] = fateReplaced
		}
	}
	return fates
}

// foldersOf returns the folders of all stores that have had an entry's name. The result is only a hint, so it may be incomplete.
func foldersOf(ctx context.Context, place destination.Target, e *catalog.Entry) map[string]fate {
	fates := savedFates(ctx, place, e.Name)
	// Earlier releases saved no entries. A directory bucket refuses this prefix, and a listing of all stores would take too long.
	_ = destination.ListObjects(ctx, place, e.ID[:strings.LastIndex(e.ID, "_")+1], func(name string, _ int64) {
		folder, _, ok := strings.Cut(name, "/")
		if _, saved := fates[folder]; ok && !saved {
			fates[folder] = fateUnknown
		}
	})
	return fates
}

package host

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/host/catalog"
	"github.com/keelson-io/keelson/internal/host/catalogbackup"
)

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
func savedFates(ctx context.Context, place backup.Target, name string) map[string]fate {
	history, _ := (&catalogbackup.Backup{Place: place}).History(ctx, name)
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
func foldersOf(ctx context.Context, place backup.Target, e *catalog.Entry) map[string]fate {
	fates := savedFates(ctx, place, e.Name)
	// Earlier releases saved no entries. A directory bucket refuses this prefix, and a listing of all stores would take too long.
	_ = backup.ListObjects(ctx, place, e.ID[:strings.LastIndex(e.ID, "_")+1], func(name string, _ int64) {
		folder, _, ok := strings.Cut(name, "/")
		if _, saved := fates[folder]; ok && !saved {
			fates[folder] = fateUnknown
		}
	})
	return fates
}

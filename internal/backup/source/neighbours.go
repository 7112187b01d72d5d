package source

import (
	"cmp"
	"context"
	"fmt"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/internal/backup/standing"
	"github.com/keelson-io/keelson/internal/lineage"
)

// The other backups in a source's place show whether the store was restored since. A new revision must lie above theirs too.
// Some may be of other stores. That only makes it higher.

// ReachedIn returns the highest revision of all backups in a place. With an error it returns that of the continuous backups.
func ReachedIn(ctx context.Context, listed *archive.Catalog) (int64, error) {
	found, err := HistoriesIn(ctx, listed)
	return highest(found), err
}

// HistoriesIn returns the histories of the timelines, and those of the snapshots if they can be listed.
func HistoriesIn(ctx context.Context, listed *archive.Catalog) (found []History, err error) {
	found, err = snapshotHistories(ctx, listed.Place())
	for _, store := range listed.Stores {
		for _, t := range store.Timelines {
			found = append(found, historyOf(t))
		}
	}
	return found, err
}

// ContinuousEncrypted reports whether a place has an encrypted continuous backup. Those of other stores count only if the given store,
// which may be 0, has none.
func ContinuousEncrypted(ctx context.Context, place backup.Target, own archive.StoreID) (bool, error) {
	switch catalog, err := archive.List(ctx, place); {
	case err != nil:
		return false, err
	case catalog.Store(own) != nil:
		return catalog.Store(own).Encrypted(), nil
	default:
		return slices.ContainsFunc(catalog.Stores, (*archive.StoreBackup).Encrypted), nil
	}
}

func snapshotHistories(ctx context.Context, place backup.Target) (found []History, _ error) {
	snapshots, err := Snapshots(ctx, place)
	for _, b := range snapshots {
		found = append(found, History{Name: "the snapshot " + b.Name(), Began: b.Revision, Reached: b.Revision, Points: []lineage.Point{b.Point}})
	}
	return found, err
}

// addNeighbours records what the listing of a place has found, and why that may not be all.
func (s *Source) addNeighbours(place string, found []History, err error) {
	s.neighbours = found
	s.Histories = append(s.Histories, found...)
	if err != nil {
		s.Notes = append(s.Notes, fmt.Sprintf("The other backups in %s may have higher revisions, and cannot be listed: %v.", place, err))
	}
}

// LookBeside adds the neighbours of the snapshot o.Name if it is a scheduled one, or a link to one.
func (s *Source) LookBeside(ctx context.Context, o Options) {
	if !isScheduled(o.Name) && !destination.IsURL(o.Name) {
		o.Name, _ = filepath.EvalSymlinks(o.Name) // the file has just been opened
	}
	if !isScheduled(o.Name) {
		return
	}
	folder, _ := path.Split(o.Name)
	o.Name = cmp.Or(folder, ".")
	s.folder = o
	found, err := listHistories(ctx, o)
	s.addNeighbours(o.Name, found, err)
}

// authBeside reports whether the newest snapshot in s.folder, or the end of its continuous backup, has authentication on.
func (s *Source) authBeside(ctx context.Context) bool {
	hasAuth := func(kind Kind, name string) bool {
		other, err := Find(ctx, Options{Name: name, Kind: kind, Access: s.folder.Access, Identities: s.folder.Identities, TempDir: s.folder.TempDir})
		if err != nil {
			return false
		}
		defer other.Close()
		return other.hasAuthAt(ctx, Moment{})
	}
	place, err := OpenPlace(s.folder)
	if err != nil {
		return false
	}
	all, _ := Snapshots(ctx, place) // LookBeside has reported the error
	last, _, _ := ChooseSnapshot(ctx, place, all)
	return len(all) > 0 && last.Name() != path.Base(s.Name) && hasAuth(Snapshot, place.String()+last.Name()) || hasAuth(Continuous, s.folder.Name)
}

// notePassedOver tells the user of the neighbour that has gone furthest beyond a snapshot with the given lineage.
func (s *Source) notePassedOver(l *lineage.Lineage) {
	passedOver := func(p lineage.Point) bool {
		return l.Related(p) && standing.OfOne(standing.Reference{Lineage: l}, standing.Copy{Point: p}) == standing.Buried
	}
	var furthest History
	for _, h := range s.neighbours {
		if h.Reached >= furthest.Reached && slices.ContainsFunc(h.Points, passedOver) {
			furthest = h
		}
	}
	if furthest.Name != "" {
		s.Notes = append(s.Notes, fmt.Sprintf("A restore of this snapshot discards writes of %s, which reaches revision %d.", furthest.Name, furthest.Reached))
	}
}

// isScheduled reports whether a file has the name of a scheduled snapshot. It may have been packed since.
func isScheduled(name string) bool {
	_, ok := backup.Parse(strings.TrimSuffix(path.Base(name), ".gz"))
	return ok
}

// listHistories lists the place o.Name. The credentials may be good for only one kind of backup.
func listHistories(ctx context.Context, o Options) ([]History, error) {
	place, err := OpenPlace(o)
	if err != nil {
		return nil, err
	}
	listed, err := archive.List(ctx, place)
	if err != nil {
		found, _ := snapshotHistories(ctx, place) // one reason is enough
		return found, err
	}
	return HistoriesIn(ctx, listed)
}

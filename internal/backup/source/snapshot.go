package source

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/keelson-io/keelson/internal/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/standing"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/lineage"
)

// snapshot is the kind of a file in etcd's format.
type snapshot struct {
	name  string
	file  *etcdfile.File
	taken time.Time // zero unless the file has the name of a scheduled backup
}

// FromFile returns an open snapshot as a source. Source.Close closes the file.
func FromFile(file *etcdfile.File, name string) *Source {
	m, s := file.Meta(), &snapshot{name: name, file: file}
	if b, ok := destination.ParseSnapshotName(path.Base(name)); ok && b.Revision == m.Revision {
		s.taken = b.Time
	}
	first := max(m.Compact, 0)
	return &Source{
		Name: name, Noun: "snapshot", Fixed: true, File: file, kind: s,
		Histories: []History{{Name: "the snapshot", Reached: m.Revision}},
		Spans:     []Span{{First: Point{Revision: first}, Last: Point{Revision: m.Revision}, Bases: []int64{first}}},
	}
}

// LineageOf returns the lineage of a snapshot, or nil.
func LineageOf(m *etcdfile.Meta) *lineage.Lineage {
	return lineage.Unseal(m.Lineage, m.Revision, m.Auth.Revision)
}

func findSnapshot(ctx context.Context, o Options) (*Source, error) {
	o.Kind = Snapshot
	if err := o.Check(); err != nil {
		return nil, err
	}
	file, err := OpenFile(ctx, o)
	if err != nil {
		return nil, err
	}
	s := FromFile(file, o.Name)
	if o.Neighbours {
		s.LookBeside(ctx, o)
		s.notePassedOver(LineageOf(file.Meta()))
	}
	return s, nil
}

// ErrWhichSnapshot means that a place has only snapshots, and none of them is clearly the newest of one store.
var ErrWhichSnapshot = errors.New("no snapshot is clearly the newest")

// BesideCopyError is ErrWhichSnapshot for a snapshot of a restored copy, after which the original store has made another.
type BesideCopyError struct{ Copy, Later destination.Snapshot }

func (e *BesideCopyError) Error() string {
	return fmt.Sprintf("%v: %s is of a restored copy, and the store has made %s since", ErrWhichSnapshot, e.Copy.Name(), e.Later.Name())
}

func (e *BesideCopyError) Unwrap() error { return ErrWhichSnapshot }

// ChooseSnapshot returns the snapshot that a restore takes from a sorted listing. With an error it returns the last one, if there is any.
func ChooseSnapshot(ctx context.Context, place destination.Target, all []destination.Snapshot) (last destination.Snapshot, notes []string, _ error) {
	all = slices.DeleteFunc(slices.Clone(all), func(b destination.Snapshot) bool { return b.Mark == destination.Accepted })
	if len(all) == 0 {
		return last, nil, fmt.Errorf("%w: the loss of each one was accepted", ErrWhichSnapshot)
	}
	last = lastOf(all)
	l, err := destination.ReadLineage(ctx, place, last)
	if err != nil {
		return last, nil, fmt.Errorf("compare the snapshots: %w", err)
	}
	for i, found := range backup.StandingsTo(last, l, all) {
		b := all[i]
		related := l.Related(b.Point)
		restoreBetween := b.Point.Restored != last.Point.Restored
		switch {
		case b == last:
		case l == nil && last.Point.Known:
			return last, nil, fmt.Errorf("%w: %s is the last, but its lineage is damaged", ErrWhichSnapshot, last.Name())
		case b.Cluster != last.Cluster && !(related && restoreBetween): // only a restore explains another cluster ID
			return last, nil, fmt.Errorf("%w: %s has those of the clusters %x and %x", ErrWhichSnapshot, place, b.Cluster, last.Cluster)
		case related && restoreBetween && b.Time.After(last.Time): // the original has run on after the restore, which may have been a drill
			return last, nil, &BesideCopyError{Copy: last, Later: b}
		case found.Lacked():
			return last, nil, fmt.Errorf("%w: %s is the last, but lacks writes of %s", ErrWhichSnapshot, last.Name(), b.Name())
		case found == standing.Waived:
			notes = []string{fmt.Sprintf("It is of a restored store, and lacks writes of %s. If that restore was a drill, name that snapshot as --from.", b.Name())}
		}
	}
	return last, notes, nil
}

// lastOf takes snapshots in the order of their dates. A clock may have been wrong, so the lineage decides as far as it can.
// It has no root before the first write, and in a snapshot of an older release.
func lastOf(all []destination.Snapshot) destination.Snapshot {
	last := all[len(all)-1]
	rooted := slices.DeleteFunc(slices.Clone(all), func(b destination.Snapshot) bool { return b.Point.Root == 0 })
	if len(rooted) == 0 || slices.ContainsFunc(rooted, func(b destination.Snapshot) bool { return b.Point.Root != rooted[0].Point.Root }) {
		return last
	}
	slices.SortStableFunc(rooted, func(a, b destination.Snapshot) int { return lineage.Order(a.Point, b.Point) })
	newest := rooted[len(rooted)-1]
	lastIsOrdered := last.Point.Root != 0
	lastIsBeforeFirstWrite := last.Point.Known && newest.Revision > last.Revision
	if lastIsOrdered || lastIsBeforeFirstWrite {
		return newest
	}
	return last
}

// newestSnapshot opens the last of a place's snapshots, which are sorted.
func newestSnapshot(ctx context.Context, place destination.Target, all []destination.Snapshot, o Options) (*Source, error) {
	last, notes, err := ChooseSnapshot(ctx, place, all)
	if err != nil {
		return nil, err
	}
	o.Name = place.String() + last.Name()
	s, err := findSnapshot(ctx, o)
	if err != nil {
		return nil, err
	}
	s.Fixed = false
	s.Notes = append(s.Notes, fmt.Sprintf("%s has no continuous backup. Its newest snapshot is %s.", place, last.Name()))
	s.Notes = append(s.Notes, notes...)
	return s, nil
}

func (s *snapshot) open(ctx context.Context, at Moment, _ int64) (*State, error) {
	if !at.Time.IsZero() {
		return nil, errNoTimes
	}
	end := s.file.Meta().Revision
	state := &State{At: Point{Revision: end, Time: s.taken}, File: s.file}
	if at.Revision != 0 && at.Revision != end {
		log, err := openSnapshotLog(ctx, s.file, at.Revision)
		if err != nil {
			return nil, err
		}
		state = &State{At: Point{Revision: log.Revision}, log: log}
		state.Inexact = fmt.Sprintf("Leases, users and roles are those of the snapshot's end, revision %d", end)
	}
	state.Title = fmt.Sprintf("revision %d of the snapshot %s", state.At.Revision, s.name)
	state.CompleteAfter = max(s.file.Meta().Compact, 0)
	state.TimedAfter = state.At.Revision
	return state, nil
}

func (s *snapshot) checkNewest(context.Context) error { return nil }

func (s *snapshot) close() error { return s.file.Close() }

// OpenFile opens the snapshot o.Name. No temporary file keeps a name. Errors include advice for the user.
func OpenFile(ctx context.Context, o Options) (*etcdfile.File, error) {
	name := o.Name
	d, err := o.at()
	if err != nil {
		return nil, err
	}
	if d.InBucket() && strings.HasSuffix(name, ".age") {
		// Do not download what cannot be read.
		if keys, err := o.identities(); len(keys) == 0 {
			return nil, fmt.Errorf("%s: %w", name, cmp.Or(err, errSnapshotNoIdentity))
		}
	}
	path, cleanup, err := d.Fetch(destination.Patiently(ctx, o.warn), o.TempDir)
	if err != nil {
		return nil, err
	}
	defer cleanup() // an open file stays readable after its removal
	f, err := openSnapshotFile(ctx, path, decryptOptions{Options: o.Hash, Identities: o.Identities, TempDir: o.TempDir})
	if err != nil && path != name {
		err = fmt.Errorf("%s: %w", name, err)
	}
	return f, err
}

func openSnapshotFile(ctx context.Context, path string, o decryptOptions) (*etcdfile.File, error) {
	info, err := stat(path)
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() {
		return nil, fmt.Errorf("%s is not a file", path)
	}
	f, err := openMaybeEncrypted(ctx, path, o)
	switch {
	case errors.Is(err, etcdfile.ErrNoHash):
		return nil, fmt.Errorf("snapshot missing hash but --skip-hash-check=false: %s is a member's database (member/snap/db), which needs --skip-hash-check, or a snapshot that was cut off", path)
	case errors.Is(err, etcdfile.ErrHash):
		return nil, fmt.Errorf("the snapshot was altered, or is an incomplete copy: %w", err)
	case errors.Is(err, etcdfile.ErrInUse):
		return nil, fmt.Errorf("an etcd has the file open: stop it, or save a snapshot of it (etcdctl snapshot save): %w", err)
	case errors.Is(err, etcdfile.ErrDamaged):
		return nil, fmt.Errorf("the file was cut off or altered, or is not etcd's: %w", err)
	}
	return f, err
}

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
func ContinuousEncrypted(ctx context.Context, place destination.Target, own archive.StoreID) (bool, error) {
	switch catalog, err := archive.List(ctx, place); {
	case err != nil:
		return false, err
	case catalog.Store(own) != nil:
		return catalog.Store(own).Encrypted(), nil
	default:
		return slices.ContainsFunc(catalog.Stores, (*archive.StoreBackup).Encrypted), nil
	}
}

func snapshotHistories(ctx context.Context, place destination.Target) (found []History, _ error) {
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
	_, ok := destination.ParseSnapshotName(strings.TrimSuffix(path.Base(name), ".gz"))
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

// damageFolder has a file for each snapshot that keelson backup verify has found damaged. Only the file's name counts, and this is
// version 1 of those names.
const damageFolder = "keelson-damaged-v1/"

// DamageMark returns the name of the file that marks a snapshot as damaged.
func DamageMark(b destination.Snapshot) string {
	return fmt.Sprintf("%s%016x", damageFolder, xxhash.Sum64String(b.Name()))
}

// AcceptedDamageMark returns the name of the file which says that an operator has accepted the damage of a snapshot.
func AcceptedDamageMark(b destination.Snapshot) string { return DamageMark(b) + "-excused" }

// DamageMarks returns the names of the marks in a place.
func DamageMarks(ctx context.Context, place destination.Target) (map[string]bool, error) {
	marks := map[string]bool{}
	err := destination.ListObjects(ctx, place, damageFolder, func(name string, _ int64) { marks[name] = true })
	return marks, err
}

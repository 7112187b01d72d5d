// Package source gives access to a store at a past moment.
//
// A Source has the past of one store: a continuous backup, or a snapshot. A Moment names a point of that past. A State is the store at
// that point. All readers of the past take these steps:
//
//	from, err := source.Find(ctx, source.Options{Name: "s3://bucket/prefix"})
//	defer from.Close()
//	state, err := from.Open(ctx, moment)
//	defer state.Close()
//
// Readers ask what a Source or a State has, and never of which kind it is. So a new kind needs only a file here that implements the
// interface kind, and a case in Find. advice.go has the remedy for each error.
//
// The package must not know flags, terminals or a running server.
//
// # Invariants
//
//   - Reading a source creates and changes nothing in its place.
//   - No option is ignored. Find refuses one that the source cannot honour.
//   - Where two stores or two histories could be meant, the package returns an error instead of a guess.
//
// A Source and a State are for one goroutine. The log of a State is safe for concurrent use.
package source

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"

	"filippo.io/age"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/lineage"
)

// Options say which source is meant, and how to read it.
type Options struct {
	// Name is a path or a URL, for destination.ParseSource.
	Name string
	// Kind is what Name must be. The zero value lets Find decide.
	Kind Kind
	// Access says how to reach a bucket.
	Access destination.Access
	// Identities returns the secret keys. It may be called more than once. Optional.
	Identities func() ([]age.Identity, error)
	// Store and Timeline choose within a continuous backup. Optional.
	Store, Timeline string
	// DefaultStore stands in for Store, but does not ask for a continuous backup. Optional.
	DefaultStore string
	// Hash says whether a snapshot needs its SHA-256.
	Hash etcdfile.Options
	// Neighbours adds the other backups in the source's place to Source.Histories. Set it for a restore that raises the revision.
	Neighbours bool
	// TempDir is for a download or a decrypted copy. The default is TMPDIR.
	TempDir string
	// Warn is told what a read waits for, and why reads are slow. It must be safe for concurrent use. Optional.
	Warn func(error)
	// Machine has the wall clock. Only tests set it.
	Machine machine.Machine
}

// Keys returns Options.Identities for keys that are already read.
func Keys(keys []age.Identity) func() ([]age.Identity, error) {
	return func() ([]age.Identity, error) { return keys, nil }
}

func (o Options) identities() ([]age.Identity, error) {
	if o.Identities == nil {
		return nil, nil
	}
	return o.Identities()
}

func (o Options) warn(err error) {
	if o.Warn != nil {
		o.Warn(err)
	}
}

// Source has the past of one store.
type Source struct {
	// Name is its path or URL. Noun is what messages call it, such as "backup".
	Name, Noun string
	// Notes are sentences for the user, about how the source was chosen.
	Notes []string
	// Fixed is set if the name in Options always stands for the same newest moment.
	Fixed bool
	// File is set if the source is a snapshot, or a member's database.
	File *etcdfile.File
	// Histories has all that the store is known to have gone through, also what cannot be opened.
	Histories []History
	// Spans has the stretches that can be opened, the newest first.
	Spans []Span
	// Careful makes Open refuse a moment that has authentication off, if the newest moment or a neighbour has it on, or if HadAuth is set.
	// Open then also refuses the database of one of several members.
	// The caller sets both. HadAuth says that the store which it replaces has authentication on.
	Careful, HadAuth bool

	kind       kind
	neighbours []History // the part of Histories that Options.Neighbours has added
	folder     Options   // for the place of a scheduled snapshot, with Options.Neighbours
}

// kind is what differs between the kinds of sources.
type kind interface {
	// open returns the state at a moment. See Source.OpenSince for since.
	open(ctx context.Context, at Moment, since int64) (*State, error)
	checkNewest(ctx context.Context) error
	close() error
}

// History is a range of revisions that clients may have seen.
type History struct {
	// Name is for messages, as in "timeline 2-af31".
	Name           string
	Began, Reached int64
	// Points has the last known point of the history in each of its generations, the oldest first.
	Points []lineage.Point
	// Own is set for a timeline of the source's own store. Its lineage may be another, after the restore of a foreign snapshot.
	Own bool
}

// Span is a stretch of history in which each change follows from the one before.
type Span struct {
	// Timeline is empty if the source has no timelines.
	Timeline    string
	First, Last Point
	// Bases has the revisions at which the log of a State can begin, oldest first.
	Bases []int64
}

// ErrUnconfirmed means that a restore has a risk that the user must accept. See Source.Careful.
var ErrUnconfirmed = errors.New("--yes accepts this")

// Open returns the store at a moment. The caller must close the State before the Source.
func (s *Source) Open(ctx context.Context, at Moment) (*State, error) {
	var last Moment // it names the newest of several timelines, because Options.Timeline may have chosen another
	if n := len(s.Spans); n > 0 && s.Spans[0].Timeline != s.Spans[n-1].Timeline {
		last.Timeline = s.Spans[0].Timeline
	}
	needAuth := s.Careful && (s.HadAuth || at != last && s.hasAuthAt(ctx, last))
	state, err := s.OpenSince(ctx, at, 0)
	if err != nil || !s.Careful {
		return state, err
	}

	var risks []string
	hasNeighbours := s.folder.Name != "" // they may need a download, so they are asked last
	lacksAuth := (needAuth || hasNeighbours) && !state.hasAuth(ctx) && state.unreadable == nil
	if lacksAuth && (needAuth || s.authBeside(ctx)) {
		risks = append(risks, "the store has authentication on, but the restored data has authentication off, so every client could read and write all keys")
	}
	isMembersDatabase := s.File != nil && !s.File.Hashed()
	if isMembersDatabase && len(s.File.Meta().Members) > 1 { // no file shows whether a member has lagged
		risks = append(risks, fmt.Sprintf("the source is one of %d members, and may lack writes that a snapshot of the running cluster has", len(s.File.Meta().Members)))
	}
	if risks != nil {
		return nil, errors.Join(fmt.Errorf("%s. %w", strings.Join(risks, ". Also, "), ErrUnconfirmed), state.Close())
	}
	return state, nil
}

// hasAuthAt reports false if the moment cannot be read, because that is a usual reason to restore an earlier one.
func (s *Source) hasAuthAt(ctx context.Context, at Moment) bool {
	state, err := s.OpenSince(ctx, at, 0)
	if err != nil {
		return false
	}
	defer state.Close()
	return state.hasAuth(ctx)
}

// OpenSince is like Open. The log of the State has the changes from an earlier revision on, as far as the source has them.
// With 0 the source decides where the log begins.
func (s *Source) OpenSince(ctx context.Context, at Moment, since int64) (*State, error) {
	return s.kind.open(ctx, at, since)
}

// Close releases the source's files.
func (s *Source) Close() error { return s.kind.close() }

// Reached returns the highest revision that the store is known to have had.
func (s *Source) Reached() int64 { return highest(s.Histories) }

func highest(histories []History) (revision int64) {
	for _, h := range histories {
		revision = max(revision, h.Reached)
	}
	return revision
}

// ErrPruned means that a part of the source has expired since it was listed.
var ErrPruned = errors.New("the server has removed this part of the backup meanwhile: run the command again, with a later moment")

// SpanOf returns the span that holds a state.
func (s *Source) SpanOf(state *State) (Span, error) {
	for _, span := range s.Spans {
		if span.Timeline == state.Timeline && span.First.Revision <= state.At.Revision {
			return span, nil
		}
	}
	return Span{}, ErrPruned
}

// Kind is a kind of source.
type Kind int

const (
	// Snapshot is a file in etcd's format. It may be encrypted or packed with gzip.
	Snapshot Kind = iota + 1
	// Continuous is the continuous backup in a directory or a bucket.
	Continuous
)

// MismatchError means that an option or a moment does not fit the source.
type MismatchError string

func (e MismatchError) Error() string { return string(e) }

const errNoTimes = MismatchError("a snapshot has no times: give a revision")

// Check returns a MismatchError if o.Kind rules out another option, or one of the moments. It reads nothing.
func (o Options) Check(moments ...Moment) error {
	switch {
	case o.Kind == Continuous && o.Hash.SkipHash:
		return MismatchError("--skip-hash-check is for a snapshot")
	case o.Kind != Snapshot:
		return nil
	case o.Store != "":
		return MismatchError("--backup-store is for a continuous backup, and the source is a snapshot")
	case o.Timeline != "":
		return MismatchError("--timeline is for a continuous backup, and the source is a snapshot")
	case slices.ContainsFunc(moments, func(m Moment) bool { return !m.Time.IsZero() }):
		return errNoTimes
	}
	return nil
}

// Find opens the source that o.Name stands for. A file or an object is a snapshot. A directory or a prefix stands for its continuous
// backup, or for its newest snapshot if it has only snapshots.
func Find(ctx context.Context, o Options) (*Source, error) {
	switch d, err := o.at(); {
	case err != nil:
		return nil, err
	case o.Kind == Snapshot:
		return findSnapshot(ctx, o)
	case o.Kind == Continuous:
		return findInPlace(ctx, o)
	case d.InBucket():
		return findInBucket(ctx, d, o)
	}
	switch info, err := stat(o.Name); {
	case err != nil:
		return nil, err
	case !info.IsDir():
		return findSnapshot(ctx, o)
	}
	if _, err := os.Stat(datadir.MemberDir(o.Name)); err == nil && !IsBackup(o.Name) {
		return nil, fmt.Errorf("%s is a data directory, and no backup: keelson migrate copies it", o.Name)
	}
	return findInPlace(ctx, o)
}

// IsBackup reports whether a name is the URL of a bucket, or a directory that has backups.
func IsBackup(name string) bool {
	if destination.IsURL(name) {
		return true
	}
	entries, _ := os.ReadDir(name) // what cannot be read has no backups
	return slices.ContainsFunc(entries, func(e os.DirEntry) bool {
		_, isSnapshot := destination.ParseSnapshotName(e.Name())
		return isSnapshot || e.Name() == "continuous"
	})
}

// findInBucket tells an object from a prefix. The credentials may be good for only one of the two.
func findInBucket(ctx context.Context, d destination.Destination, o Options) (*Source, error) {
	whole, key := d.Object()
	if key == "" {
		return findInPlace(ctx, o)
	}
	if _, isSnapshot := destination.ParseSnapshotName(path.Base(key)); isSnapshot {
		return findSnapshot(ctx, o)
	}
	bucket, err := whole.Open()
	if err != nil {
		return nil, err
	}
	first, unread := bucket.ReadObject(ctx, key, 0, 1)
	if len(first) > 0 { // an empty object marks a folder
		return findSnapshot(ctx, o)
	}
	s, err := findInPlace(ctx, o)
	if unread == nil || errors.Is(unread, fs.ErrNotExist) || !errors.Is(err, archive.ErrNoBackup) || o.Store+o.Timeline != "" {
		return s, err
	}
	// The first read may have met an outage, which the listing has outlasted.
	if s, unread = findSnapshot(ctx, o); unread != nil {
		return nil, errors.Join(unread, err)
	}
	return s, nil
}

func findInPlace(ctx context.Context, o Options) (*Source, error) {
	place, err := OpenPlace(o)
	if err != nil {
		return nil, err
	}
	listed, err := archive.List(ctx, place)
	if err != nil {
		return nil, err
	}
	s, err := FromListing(listed, o)
	if err == nil && o.Neighbours {
		found, err := HistoriesIn(ctx, listed)
		s.addNeighbours(s.Name, found, err)
	}
	if len(listed.Stores) > 0 || o.Kind == Continuous || o.Store+o.Timeline != "" {
		return s, err
	}
	snapshots, unlisted := Snapshots(ctx, place)
	switch {
	case len(snapshots) == 0:
		return nil, errors.Join(unlisted, err)
	case len(listed.Strays) > 0:
		return nil, fmt.Errorf("%w: %q may be the rest of a continuous backup", ErrWhichSnapshot, listed.Strays[0])
	}
	return newestSnapshot(ctx, place, snapshots, o)
}

// CheckName refuses a URL that has credentials. Call it before the name is printed.
func CheckName(name string) error {
	_, err := Options{Name: name}.at()
	return err
}

// at returns where o.Name leads.
func (o Options) at() (destination.Destination, error) {
	d, err := destination.ParseSource(o.Name)
	if err != nil {
		return d, MismatchError(err.Error())
	}
	return d.With(o.Access), nil
}

// stat is os.Stat for the name of a source. Its error leaves out a URL of an unknown scheme, which may have a password.
func stat(name string) (fs.FileInfo, error) {
	info, err := os.Stat(name)
	if url := destination.OnlyScheme(name); err != nil && url != "" {
		return nil, MismatchError(url + " is not a source: give a snapshot file, a backup directory, or s3://BUCKET/PREFIX")
	}
	return info, err
}

// OpenPlace returns the place o.Name. It creates no directory. Reads from a bucket outlast an outage.
func OpenPlace(o Options) (destination.Target, error) {
	d, err := o.at()
	if err != nil {
		return nil, err
	}
	return d.OpenPatiently(o.warn)
}

// OpenPlaceOf returns the place that the source o.Name is, or in which a server has put it as a snapshot. It returns nil for another file.
func OpenPlaceOf(o Options) (destination.Target, error) {
	folder, file := path.Split(o.Name)
	if _, isSnapshot := destination.ParseSnapshotName(file); isSnapshot {
		o.Name = cmp.Or(folder, ".")
	}
	if !IsBackup(o.Name) {
		return nil, nil
	}
	return OpenPlace(o)
}

// Snapshots lists the snapshots of a place, the oldest first. A missing directory has none.
func Snapshots(ctx context.Context, place destination.Target) ([]destination.Snapshot, error) {
	all, err := place.List(ctx)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("list the snapshots: %w", err)
	}
	destination.SortSnapshots(all)
	return all, nil
}

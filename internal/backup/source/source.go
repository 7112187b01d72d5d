package source

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"filippo.io/age"

	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/internal/base/machine"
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

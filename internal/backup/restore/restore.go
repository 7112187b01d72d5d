// Package restore makes a store from a past state. Target.Restore is the one flow for the commands, for --restore-if-empty and
// for the host. Adopt converts the data directory of an etcd in its place. Replace also sets an existing store aside.
//
// A restore writes the store to a temporary place, reads it back, and moves it into place atomically: see datastore.Draft. So a failed
// or killed restore leaves no store. If two restores to the same place overlap, one is refused. Writing needs memory for two batches.
// Verifying needs memory for the index, as a server does.
//
// copy.go copies a file in etcd's format row by row, and only the live keys of any other state.
package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// ErrSource marks the errors of reading the source, as opposed to those of writing the store.
var ErrSource = errors.New("read the backup")

// Request says what to restore.
type Request struct {
	From *source.Source
	At   source.Moment
	// AcceptLoss allows the newest moment to pass over other data. See source.Source.CheckMoment.
	AcceptLoss bool
	// Revision is that of the new store, which is compacted there. If it is 0, lineage.FirstRevision chooses it.
	Revision int64
	// Seen is a revision that clients may have seen, apart from those that the source knows. Optional.
	Seen int64
	// Term is a Raft term that clients may have seen under the new cluster's ID. The new members begin above it.
	// A restore that raises the revision needs none, because the term follows that raise.
	Term uint64
	// Replaced has the points of the data in whose place a host puts the new store, and those of their backups. Optional.
	Replaced []lineage.Point
	// AsIs restores a snapshot as etcdutl does: it keeps the alarms, and the revision unless Revision is set.
	AsIs bool
	// SeveralMembers is set if other members restore the same state separately.
	SeveralMembers bool
	// RaiseAtStart makes the members raise the revision to the clock's floor when they start. The restore cannot do that for several
	// members: their clocks differ, and they must get the same log. Restore sets it for several members, unless AsIs is set.
	RaiseAtStart bool
	// Alone lets a member with --peers serve before the other peers have joined.
	Alone bool
	// Store is the new store's ID in its own backup. If it is 0, the new store continues the backup that it comes from.
	Store archive.StoreID

	// Opened is called with the state. It is called again if other objects can replace a bad or a merged one. Optional.
	Opened func(*source.State)
	// Admit is called with the state of a continuous backup, before anything is written. Its error ends the restore. Optional.
	Admit func(*mvcc.Index) error
	// Progress is called periodically with the number of rows that a step has done. Optional.
	Progress func(step string, done, total int64)
	// Confirm is called when the new store is verified. An error keeps the store from being moved into place. Optional.
	Confirm func() error
}

// WantsNewest reports whether nobody has named a moment, or accepted a loss.
func (r *Request) WantsNewest() bool { return !r.AcceptLoss && r.At == source.Moment{} }

// The steps of Request.Progress.
const (
	StepWrite    = "restoring"
	StepReadBack = "reading back"
)

// Summary summarizes a restored log.
type Summary struct {
	Revision int64 // the current revision
	Compact  int64 // the compact revision, -1 if there was no compaction
	Keys     int64 // the number of keys at Revision
	Rows     int64 // the number of key changes in the file
	Leases   int64
	Hash     uint32 // the result of HashKV at Revision
}

// Result describes the new store, and where it comes from.
type Result struct {
	// Summary has Rows and Hash only if a file was copied.
	Summary
	Store    archive.StoreID
	Timeline string
	At       source.Point
	// Alarms is the number of alarms that the state had. They are left out unless Request.AsIs is set.
	Alarms int
	// Fenced is set if one of them is the fence of a cutover.
	Fenced bool
	// Largest is the size of the largest key with its value, and Bytes that of all. Only Preview sets them.
	Largest, Bytes int64
}

// restoration is one restore. Its Revision is the final one.
type restoration struct {
	Request
	members *mvcc.Bootstrap // nil on Postgres
	opened  bool            // the present attempt has opened the state
	result  Result
	pending lineage.Pending // only for several members
	machine machine.Machine
}

// attempts is how often Restore opens the moment at most.
const attempts = 4

// Restore makes the store. It never writes to the source, and never touches existing data.
//
// A directory must be empty. It may be a mount point or a symlink. The work is done in a subdirectory "restoring", or in a schema with
// the suffix ".restoring". A kill may leave that behind, and the next restore removes it.
func (s Target) Restore(ctx context.Context, request Request) (Result, error) {
	if others, _ := s.Flags.Others(); len(others) > 0 && s.Flags.Datastore == "" && !request.AsIs { // newMember reports the error
		request.RaiseAtStart = true
	}
	r, err := plan(ctx, request, s.Flags.Machine)
	if err != nil {
		return Result{}, err
	}
	for attempt := 1; ; attempt++ {
		r.opened = false
		err := s.write(ctx, r)
		// A running server may have merged or replaced an object since the moment was opened. Opening it again finds the new objects.
		bad, _ := errors.AsType[*archive.BadObjectError](err)
		replaceable := bad != nil && r.opened && (bad.Retry || errors.Is(bad, fs.ErrNotExist))
		switch {
		case err == nil:
			return r.result, nil
		case errors.Is(err, drivers.ErrNoSpace):
			return Result{}, fmt.Errorf("the disk is full and nothing was restored: free twice the size of the keys and values, and restore again (%w)", err)
		case !replaceable || attempt == attempts:
			return Result{}, err
		}
	}
}

// Preview returns what Restore would make. It makes the same checks of the request, but reads no values of a continuous backup.
func Preview(ctx context.Context, request Request) (Result, error) {
	r, err := plan(ctx, request, machine.Machine{})
	if err != nil {
		return Result{}, err
	}
	state, err := r.open(ctx)
	if err != nil {
		return Result{}, err
	}
	defer state.Close()
	ix, err := r.count(ctx, state)
	if err != nil {
		return r.result, err
	}
	for key, v := range ix.Scan(mvcc.Everything, ix.Rev) {
		size := int64(len(key)) + int64(v.Size)
		r.result.Largest = max(r.result.Largest, size)
		r.result.Bytes += size
	}
	return r.result, nil
}

// Check makes only those checks of Restore that do not open the moment.
func Check(ctx context.Context, request Request) error {
	_, err := plan(ctx, request, machine.Machine{})
	return err
}

// plan checks a request, and chooses the new revision.
func plan(ctx context.Context, request Request, on machine.Machine) (*restoration, error) {
	r := &restoration{Request: request, machine: on}
	if !r.AcceptLoss {
		if err := r.From.CheckMoment(ctx, r.At); err != nil {
			return nil, sourceError{err}
		}
	}
	if r.AsIs && r.Revision == 0 {
		return r, nil
	}
	return r, r.chooseRevision()
}

// sourceError is an ErrSource whose text needs no addition.
type sourceError struct{ error }

func (e sourceError) Unwrap() []error { return []error{e.error, ErrSource} }

// chooseRevision sets the revision of the new store, or checks the one that was asked for. Only the history that the other members have
// begun from that revision may lie above it.
func (r *restoration) chooseRevision() error {
	reached := max(r.From.Reached(), r.Seen)
	var now time.Time
	if !r.RaiseAtStart {
		now = r.machine.Now()
	}
	switch first := lineage.FirstRevision(lineage.CauseRestored, reached, now); {
	case reached > lineage.MaxKnownRevision:
		return fmt.Errorf("revision %d is too large to be raised", reached)
	case r.Revision == 0:
		r.Revision = first
	case r.Revision >= lineage.MaxExactRevision && r.Revision > first && !r.AsIs:
		return fmt.Errorf("--new-revision %d is too large: it must be below 2^53", r.Revision)
	}
	for _, h := range append([]source.History{{Name: "the store or its backup", Reached: r.Seen}}, r.From.Histories...) {
		if h.Reached >= r.Revision && !r.begunByOthers(h) {
			return fmt.Errorf("--new-revision %d is too low: %s has reached revision %d. Leave the flag out", r.Revision, h.Name, h.Reached)
		}
	}
	return nil
}

// begunByOthers reports whether a history is that of the members that have restored before this one.
func (r *restoration) begunByOthers(h source.History) bool {
	same := func(p lineage.Point) bool { return p.Restored == r.Revision } // they may have taken the floor before their first backup
	beganRightThere := h.Began < r.Revision+lineage.RestoreDistance
	return r.SeveralMembers && h.Began >= r.Revision && (beganRightThere || slices.ContainsFunc(h.Points, same))
}

// givenUp returns the ends of the histories that this restore has seen, and passes over. l is the lineage of the new store.
// Once l has waived them, the status does not report their writes as buried, and their backups may expire.
func (r *restoration) givenUp(state *source.State, l *lineage.Lineage) (points []lineage.Point) {
	isSnapshot := state.File != nil
	for _, h := range r.From.Histories {
		isRelated := isSnapshot || h.Own || slices.ContainsFunc(h.Points, l.Related)
		if isRelated && !r.begunByOthers(h) {
			points = append(points, h.Points...)
		}
	}
	// A restore of the store's own newest moment accepts no loss, so writes that only the replaced data have must still be reported.
	ownNewest := !isSnapshot && r.Store == 0 && r.WantsNewest()
	if !ownNewest {
		points = append(points, r.Replaced...)
	}
	return points
}

// open opens the moment. The other members get it by its revision, which also covers later changes of leases and users. So a member of
// a cluster takes those too.
func (r *restoration) open(ctx context.Context) (*source.State, error) {
	state, err := r.From.Open(ctx, r.At)
	if err == nil && r.SeveralMembers && !r.At.Time.IsZero() {
		_ = state.Close() // it was only read
		state, err = r.From.Open(ctx, source.Moment{Revision: state.At.Revision, Timeline: state.Timeline})
	}
	if err != nil {
		return nil, sourceError{err}
	}
	err = state.CheckExact()
	if r.Revision != 0 && r.Revision <= state.At.Revision {
		err = fmt.Errorf("the new revision %d is not above the restored revision %d", r.Revision, state.At.Revision)
	}
	if err != nil {
		return nil, errors.Join(err, state.Close())
	}
	r.opened = true
	r.result = Result{Store: state.Store, Timeline: state.Timeline, At: state.At}
	if r.Opened != nil {
		r.Opened(state)
	}
	return state, nil
}

// count returns the index of the state, and puts its numbers into the result.
func (r *restoration) count(ctx context.Context, state *source.State) (*mvcc.Index, error) {
	ix, err := state.Index(ctx)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrSource, err)
	}
	if r.Admit != nil {
		if err := r.Admit(ix); err != nil {
			return nil, err
		}
	}
	r.result.Summary = Summary{
		Revision: cmp.Or(r.Revision, ix.Rev), Compact: cmp.Or(r.Revision, ix.Compact),
		Keys: ix.Keys(), Leases: int64(len(ix.Metadata().Leases)),
	}
	r.result.Alarms, r.result.Fenced = len(ix.Alarms()), ix.Fenced()
	return ix, nil
}

// Patiently returns the context for a server's restore. Its reads outlast an outage of the bucket, and log what they wait for.
func Patiently(ctx context.Context, logger *slog.Logger) context.Context {
	return destination.Patiently(ctx, func(err error) { logger.Warn(err.Error()) })
}

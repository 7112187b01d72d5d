// Package loss records in a shared log that the log has lost acknowledged writes, until an operator accepts that.
//
// Only a server that has seen the lost entries can know of them. It is the detector, and it leaves a mark for the others.
//
// The mark is an entry of the log: a CORRUPT alarm whose member ID holds the highest revision that the detector has seen. So it needs no
// table or privilege, every later append has seen it, and servers that do not know it refuse requests too. [Detector.MarkIfLost] writes
// the mark, and [Accept] removes it.
//
// The log also records the database in which it lies (mvcc.Home). A server that starts in another one, and remembers nothing, raises the
// revision. That raise settles no loss: nobody has reported one, so a detector still marks the log.
//
// The package knows no SQL, flag or running server. Its functions may run beside a store that has the same log open and does not append.
package loss

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The member ID of a mark has a tag in its top 16 bits, and the revision below. Another format needs another tag.
const (
	markTag     = 0x4c31 << 48 // the two ASCII characters L and 1
	maxRevision = 1<<48 - 1    // a higher revision is stored as this one
)

// ErrSettled says that a loss is over. The server's index is of no use any more, so the server must load the log again.
var ErrSettled = errors.New("the loss of writes is settled, and the server must start again")

// Error says that a log has a mark. It wraps drivers.ErrDiverged.
type Error struct {
	// Revision is the highest revision that a detector has seen.
	Revision int64
}

func (e *Error) Error() string {
	return fmt.Sprintf("the database has lost acknowledged writes, after clients had seen revision %d", e.Revision)
}

func (e *Error) Unwrap() error { return drivers.ErrDiverged }

// Check returns an *Error if one of the alarms is a mark, and otherwise nil.
func Check(alarms []mvcc.Alarm) error {
	if revision := Marked(alarms); revision > 0 {
		return &Error{revision}
	}
	return nil
}

// CheckLog is like Check, for a log that no store has loaded.
func CheckLog(ctx context.Context, log drivers.Shared) error {
	w := NewDetector(log, Seen{})
	if err := w.read(ctx, drivers.End{}); err != nil || w.marked() == 0 {
		return err
	}
	return &Error{w.marked()}
}

// Marked returns the highest revision among the marks in a list of alarms, or 0.
func Marked(alarms []mvcc.Alarm) (revision int64) {
	for _, a := range alarms {
		revision = max(revision, markOf(a))
	}
	return revision
}

// markOf returns the revision of a mark, or 0 for any other alarm.
func markOf(a mvcc.Alarm) int64 {
	if a.Type != int32(pb.AlarmType_CORRUPT) || a.Member&^maxRevision != markTag {
		return 0
	}
	return int64(a.Member & maxRevision)
}

func markRequest(action pb.AlarmRequest_AlarmAction, revision int64) *pb.AlarmRequest {
	return &pb.AlarmRequest{Action: action, Alarm: pb.AlarmType_CORRUPT, MemberID: markTag | uint64(min(revision, maxRevision))}
}

// pollInterval is how often Await looks at the log.
const pollInterval = 500 * time.Millisecond

// Seen is the newest state of a log that a server has served. The zero value is part of every log.
type Seen struct {
	End      drivers.End
	Revision int64
	Point    lineage.Point
}

// SeenIn returns the state of an index.
func SeenIn(ix *mvcc.Index) Seen {
	return Seen{ix.End, max(ix.Rev, ix.Standby().Raised), ix.Lineage().Point()}
}

// MayBeLost reports whether a Detector is worth its cost. It takes a few small reads.
func (s Seen) MayBeLost(ctx context.Context, log drivers.Log) (bool, error) {
	if lacks, err := Lacks(ctx, log, s.End); lacks || err != nil || s.Point.Number == 0 {
		return lacks, err
	}
	// A scrub hides another history from Lacks. Clients cannot have written that one in the same generation.
	bounds, err := log.ReadIndex(ctx)
	return err == nil && bounds.Scrubbed >= s.End.Position && lineage.GenerationOf(bounds.End.Batch) != s.Point.Generation, err
}

var (
	errEnough = errors.New("enough was read")
	errEmpty  = errors.New("the log is empty, as while a dump is read in")
)

// Lacks reports whether a log has lost or replaced the batch at which it once ended. It takes at most two small reads.
// It returns false if that batch was scrubbed, because nothing can be told then.
func Lacks(ctx context.Context, log drivers.Log, end drivers.End) (bool, error) {
	if end.Position == 0 {
		return false, nil
	}
	bounds, err := log.ReadIndex(ctx)
	if err != nil || bounds.End.Position <= end.Position {
		return err == nil && bounds.End != end, err
	}
	err = log.Follow(ctx, end, func(*drivers.Batch) error { return errEnough })
	if errors.Is(err, drivers.ErrDiverged) {
		return true, nil
	}
	// Follow has compared the batch before it reports a damaged value.
	if errors.Is(err, errEnough) || errors.Is(err, drivers.ErrScrubbed) || errors.As(err, new(*drivers.DamagedValues)) {
		err = nil
	}
	return false, err
}

// Detector compares a log with what a server has seen. It is not safe for concurrent use.
type Detector struct {
	log  drivers.Shared
	seen Seen

	// These fields summarize the log up to end. marks is nil until the log is read. An index would double the server's memory.
	end              drivers.End
	revision, raised int64
	home             mvcc.HomeRecord
	marks            map[int64]bool
	descent          mvcc.LineageReader
}

// NewDetector returns a Detector that has read nothing yet.
func NewDetector(log drivers.Shared, seen Seen) *Detector { return &Detector{log: log, seen: seen} }

// MarkIfLost marks the log if it lacks what was seen. It returns the revision of the loss that is not settled, whoever has noticed it, or 0.
func (w *Detector) MarkIfLost(ctx context.Context) (revision int64, err error) {
	bounds, err := w.log.ReadIndex(ctx)
	if err != nil {
		return 0, err
	}
	switch due, err := w.markDue(ctx, bounds.End); {
	case err != nil:
		return 0, err
	case !due:
		return w.marked(), nil
	case w.end.Position == 0:
		return 0, errEmpty // the log may be a dump that is still being read in, and a mark would break that
	}
	// The second check runs while no other server can append. So a busy server cannot win every race for the append.
	turn, err := w.log.Hold(ctx)
	if err != nil {
		return 0, err
	}
	defer turn.Release()
	if due, err := w.markDue(ctx, turn.Bounds().End); err != nil || !due {
		return w.marked(), err
	}
	b, _ := mvcc.Evaluate(mvcc.NewIndex(), mvcc.Env{}, []any{markRequest(pb.AlarmRequest_ACTIVATE, w.seen.Revision)})
	stamp := func(id *drivers.BatchID) { lineage.Stamp((*[16]byte)(id), lineage.GenerationOf(w.end.Batch)) } // the lineage stays as it is
	if err := w.log.Append(ctx, w.end, newBatch(b.Entries(), stamp)); err != nil {
		return 0, err
	}
	return max(w.marked(), w.seen.Revision), nil
}

// Await calls MarkIfLost again and again, and passes each result to report. So a mark that is lost or removed comes back.
// It returns ErrSettled when no loss is left, or the error of ctx.
func (w *Detector) Await(ctx context.Context, report func(revision int64, err error)) error {
	for {
		revision, err := w.MarkIfLost(ctx)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if revision == 0 && err == nil {
			return ErrSettled
		}
		if report(revision, err); !wait.Sleep(ctx, pollInterval) {
			return ctx.Err()
		}
	}
}

// markDue reads the log up to an end, and reports whether it needs this detector's mark.
func (w *Detector) markDue(ctx context.Context, end drivers.End) (bool, error) {
	if err := w.read(ctx, end); err != nil {
		return false, err
	}
	seen := w.seen.Revision
	// A loss is settled once the revision was raised above the detector's: by Accept, by a restore, or by a server whose backup shows the
	// loss and that reports buried_writes. A late detector must not stop the store again. A standby has the raise in its record instead.
	settled := w.home.Settles(w.raised) > seen
	alreadyMarked := w.marked() >= min(seen, maxRevision)
	if settled || alreadyMarked {
		return false, nil
	}
	// New writes may have overtaken the lost ones, so the revision alone is not enough. The batch shows the loss until it is scrubbed,
	// and the lineage from then on.
	if w.revision < seen || w.descent.Lineage(w.end).Judge(w.seen.Point).Lost() {
		return true, nil
	}
	return Lacks(ctx, w.log, w.seen.End)
}

func (w *Detector) marked() (revision int64) {
	for mark := range w.marks {
		revision = max(revision, mark)
	}
	return revision
}

// read brings the summary to an end of the log, or beyond.
func (w *Detector) read(ctx context.Context, end drivers.End) error {
	if w.marks != nil && w.end == end {
		return nil
	}
	if w.marks != nil && w.end.Position < end.Position {
		err := w.log.Follow(ctx, w.end, func(b *drivers.Batch) error {
			if err := w.add(b.Entries); err != nil {
				return err
			}
			if w.end = (drivers.End{Position: w.end.Position + int64(len(b.Entries)), Batch: b.ID}); w.end.Position >= end.Position {
				return errEnough
			}
			return nil
		})
		if errors.Is(err, errEnough) {
			return nil
		}
	}
	// The log is read for the first time, or was scrubbed or replaced.
	w.revision, w.raised, w.marks, w.descent = 1, 0, map[int64]bool{}, mvcc.LineageReader{}
	w.home = mvcc.HomeRecord{}
	bounds, err := w.log.Load(ctx, false, w.add)
	if w.end = bounds.End; err != nil {
		w.marks = nil
	}
	return err
}

func (w *Detector) add(entries []drivers.Entry) error {
	for i := range entries {
		r, err := mvcc.Decode(&entries[i])
		if err = cmp.Or(err, w.descent.Add(&entries[i])); err != nil {
			return err
		}
		if home, ok := mvcc.HomeIn(&entries[i]); ok {
			w.home = home
		}
		w.raised = max(w.raised, r.Marker, mvcc.StandbyIn(&entries[i]).Raised)
		w.revision = max(w.revision, w.raised, r.Compact)
		if len(r.Changes) > 0 {
			w.revision = max(w.revision, r.Changes[0].Main)
		}
		switch {
		case r.Alarm == nil:
		case r.Raised:
			w.marks[markOf(*r.Alarm)] = true
		default:
			delete(w.marks, markOf(*r.Alarm))
		}
	}
	return nil
}

func newBatch(entries []drivers.Entry, stamp func(*drivers.BatchID)) *drivers.Batch {
	batch := &drivers.Batch{Time: time.Now(), Entries: entries}
	_, _ = rand.Read(batch.ID[:]) // it never fails
	stamp(&batch.ID)
	return batch
}

// acceptAttempts bounds the conflicts with other servers. Those of a marked log hardly append.
const acceptAttempts = 5

// Accepted is the result of Accept.
type Accepted struct {
	// Kept is the revision that the log had. Seen is the highest that clients are known to have seen, or 0 if nothing was lost.
	Kept, Seen int64
	// Revision is the new revision, or 0 if nothing was changed.
	Revision int64
	// Standby is set if the store is a copy. Its revision stays, because a copy makes no revision of its own.
	Standby bool
}

// Accept settles the loss of a log. It raises the revision, compacts there and removes the marks in one batch, so that a crash cannot leave
// an unmarked log at the old revision.
//
// seen is a lost revision that the caller knows of by other means, or 0. Without that and without a mark, Accept changes nothing.
func Accept(ctx context.Context, log drivers.Log, seen int64, now time.Time) (a Accepted, err error) {
	for range acceptAttempts {
		if a, err = accept(ctx, log, seen, now); !errors.Is(err, drivers.ErrConflict) {
			break
		}
	}
	return a, err
}

// Preview returns what Accept would return for the log's own marks. It only reads.
func Preview(ctx context.Context, log drivers.Log, now time.Time) (Accepted, error) {
	store, err := sqllog.Open(ctx, sqllog.Options{Log: log, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return Accepted{}, err
	}
	defer store.Close()
	return plan(store.Index(), 0, now), nil
}

func plan(ix *mvcc.Index, seen int64, now time.Time) Accepted {
	a := Accepted{Kept: ix.Rev, Seen: max(seen, Marked(ix.Alarms())), Standby: ix.Standby().Active()}
	switch {
	case a.Seen > 0 && a.Standby:
		a.Revision = a.Kept
	case a.Seen > 0:
		a.Revision = lineage.FirstRevision(lineage.CauseRestored, max(a.Kept, a.Seen), now)
	}
	return a
}

func accept(ctx context.Context, log drivers.Log, seen int64, now time.Time) (Accepted, error) {
	store, err := sqllog.Open(ctx, sqllog.Options{Log: log, Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return Accepted{}, err
	}
	defer store.Close()
	ix := store.Index()
	a := plan(ix, seen, now)
	if a.Seen == 0 {
		return a, nil
	}
	var requests []any
	for _, alarm := range ix.Alarms() {
		if revision := markOf(alarm); revision > 0 {
			requests = append(requests, markRequest(pb.AlarmRequest_DEACTIVATE, revision))
		}
	}
	requests = append(requests, &mvcc.Bump{By: max(a.Revision, a.Kept+1, a.Seen+1) - ix.Rev}) // a standby only notes that revision
	if db, ok := log.(interface {
		Home(context.Context) (int64, error)
	}); ok { // or the next start would raise again
		name, err := db.Home(ctx)
		if err != nil {
			return Accepted{}, err
		}
		requests = append(requests, &mvcc.Home{Name: name})
	}
	env := mvcc.Env{Corrupt: func(*mvcc.Index) bool { return false }, NewGeneration: lineage.NewID}
	for range requests {
		env.Callers = append(env.Callers, mvcc.ServerItself)
	}
	b, results := mvcc.Evaluate(ix, env, requests)
	for _, r := range results {
		if r.Err != nil {
			return Accepted{}, r.Err
		}
	}
	return a, log.Append(ctx, ix.End, newBatch(b.Entries(), b.Stamp))
}

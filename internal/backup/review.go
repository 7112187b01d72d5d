package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/backup/standing"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
)

// State is a store at one moment.
type State struct {
	Cluster  uint64
	Revision int64
	// Lineage is nil unless the store is a Keelson that knows where it comes from.
	Lineage *lineage.Lineage
}

// CopyOf describes a backup to package standing.
func CopyOf(b destination.Snapshot) standing.Copy {
	c := standing.Copy{Cluster: b.Cluster, Revision: b.Revision, Point: b.Point, Accepted: b.Mark == destination.Accepted}
	if b.Mark == destination.Buried {
		c.Seen = standing.Missing
	}
	return c
}

// Standings returns how each backup stands to the store.
func (s State) Standings(all []destination.Snapshot) []standing.Standing {
	return s.standingsWith(all, func(destination.Snapshot) standing.Observation { return 0 })
}

// standingsWith is like Standings, for a caller that knows more than the marks.
func (s State) standingsWith(all []destination.Snapshot, seen func(destination.Snapshot) standing.Observation) []standing.Standing {
	copies := make([]standing.Copy, len(all))
	for i, b := range all {
		copies[i] = CopyOf(b)
		copies[i].Seen = cmp.Or(seen(b), copies[i].Seen)
	}
	return standing.Of(standing.Reference{Cluster: s.Cluster, Revision: s.Revision, Lineage: s.Lineage}, copies)
}

// StandingsTo returns how each backup stands to a store that is restored from b. The lineage is that of b, and may be nil.
func StandingsTo(b destination.Snapshot, l *lineage.Lineage, all []destination.Snapshot) []standing.Standing {
	all = slices.Clone(all)
	for i := range all {
		if b.Mark == destination.Buried && all[i].Mark == destination.Buried { // the marks are those of a store that lacks both
			all[i].Mark = ""
		}
	}
	return State{b.Cluster, b.Revision, l}.Standings(all)
}

// Review corrects the marks of the cluster's backups in a listing. If the target is not nil, Review also stores the changes there.
// It returns the first error of a new mark.
//
// The listing must be older than s. Otherwise a backup that another server has just made would be marked as buried.
func (s State) Review(ctx context.Context, t destination.Target, all []destination.Snapshot) error {
	return s.updateMarks(ctx, t, all, s.Standings(all))
}

// updateMarks is Review for standings that the caller has found.
func (s State) updateMarks(ctx context.Context, t destination.Target, all []destination.Snapshot, standings []standing.Standing) (failed error) {
	for i, b := range all {
		found := standings[i]
		if b.Cluster != s.Cluster || found == standing.Accepted {
			continue
		}
		all[i].Mark = ""
		if found.Lacked() {
			all[i].Mark = destination.Buried
		}
		if all[i].Mark == b.Mark || t == nil || failed != nil {
			continue
		}
		switch {
		case found.Lacked():
			failed = destination.PutMark(ctx, t, b, destination.Buried)
		case found.Proven():
			// The writes have returned, as after a restore of this backup. Anything short of proof leaves the stored mark alone.
			_ = t.Remove(ctx, b.Name()+string(destination.Buried)) // only the listings of commands show a mark that stays
		}
	}
	return failed
}

// FindBuried returns the loss that a reviewed listing shows, or nil. A backup of the store's own cluster goes before one of a relative.
func (s State) FindBuried(ctx context.Context, t destination.Target, all []destination.Snapshot) *BuriedError {
	b, own := furthestBuried(ofCluster(s.Cluster, all))
	if !own {
		var lacked []destination.Snapshot
		for i, found := range s.Standings(all) {
			if found.Lacked() && all[i].Cluster != s.Cluster {
				lacked = append(lacked, all[i])
			}
		}
		if len(lacked) == 0 {
			return nil
		}
		b = slices.MaxFunc(lacked, byRevision)
	}
	e := &BuriedError{Backup: b, ofOther: !own}
	if s.Standings([]destination.Snapshot{b})[0] == standing.Buried {
		theirs, _ := destination.ReadLineage(ctx, t, b) // the point alone proves the loss
		e.Loss = cmp.Or(s.Lineage.LossTo(theirs), lineage.Loss{Last: b.Point.Tally.Revision, Settings: b.Point.Tally.Revision == 0})
	}
	return e
}

// recallForgotten finds the backups whose writes the store has, although its lineage has dropped their generations. Without that, such
// backups would never expire.
//
// It walks from the newest backup to the oldest. If the store has a backup's writes, it also has all that the backup has. So the lineage
// that lies beside that backup can answer for the older ones.
func (s State) recallForgotten(ctx context.Context, t destination.Target, own []destination.Snapshot) map[string]standing.Observation {
	own = slices.DeleteFunc(slices.Clone(own), func(b destination.Snapshot) bool { return !s.Lineage.Related(b.Point) })
	slices.SortFunc(own, func(a, b destination.Snapshot) int { return cmp.Compare(b.Point.Number, a.Point.Number) })
	recalled := map[string]standing.Observation{}
	var next destination.Snapshot // the oldest so far that the store has
	var older *lineage.Lineage
	for _, b := range own {
		standingBy := func(l *lineage.Lineage) standing.Standing {
			return standing.OfOne(standing.Reference{Revision: s.Revision, Lineage: l}, standing.Copy{Revision: b.Revision, Point: b.Point})
		}
		switch standingBy(s.Lineage) {
		case standing.Held, standing.Inherited:
			next = b
		case standing.Forgotten, standing.Raised:
			if !standingBy(older).Proven() {
				older, _ = destination.ReadLineage(ctx, t, next) // after an error the backup stays, and the next retention tries again
			}
			if standingBy(older).Proven() {
				recalled[b.Name()], next = standing.InStore, b
			}
		}
	}
	return recalled
}

// furthestBuried returns the buried backup with the highest revision.
func furthestBuried(own []destination.Snapshot) (destination.Snapshot, bool) {
	buried := withMark(own, destination.Buried)
	if len(buried) == 0 {
		return destination.Snapshot{}, false
	}
	return buried[0], true
}

// BuriedError means that a backup has writes that the store lacks. It wraps ErrFutureBackups.
type BuriedError struct {
	// Backup is the buried backup with the highest revision.
	Backup destination.Snapshot
	// Loss is zero if the loss is not certain.
	Loss lineage.Loss

	ofOther bool // the backup is of another cluster
}

func (e *BuriedError) Error() string {
	text := e.Loss.In("the snapshot "+e.Backup.Name()) + ": the store was rolled back to before that snapshot, or a clone uses this destination"
	if e.ofOther {
		return text + ". A clone needs a destination of its own"
	}
	return text + ", so no snapshot is removed"
}

func (e *BuriedError) Unwrap() error { return ErrFutureBackups }

// ErrUnencrypted means that a backup without encryption would follow an encrypted one.
var ErrUnencrypted = errors.New("the backups in this destination are encrypted, but there is no --backup-recipient")

// Findings are the states of a target that need an operator. The zero value has none.
type Findings struct {
	// Buried is set while a backup is buried.
	Buried *BuriedError
	// Unmarked is set if the target lacks the mark of a buried backup, because it cannot be written.
	Unmarked bool
	// Unencrypted is set while Options.KeepEncrypted prevents backups.
	Unencrypted bool
}

// LastEncrypted reports whether a cluster's last backup is encrypted. For a cluster without backups, the others in the list decide: it
// may be one of them, with a new ID.
func LastEncrypted(all []destination.Snapshot, cluster uint64) bool {
	own := ofCluster(cluster, all)
	if present := withMark(own, ""); len(present) > 0 {
		last := present[0]
		// The store may have gone back to a time before the encryption began.
		lostAndEncrypted := func(b destination.Snapshot) bool { return b.Mark != "" && b.Encrypted && b.Time.After(last.Time) }
		return last.Encrypted || slices.ContainsFunc(own, lostAndEncrypted)
	}
	if len(own) > 0 {
		all = own
	}
	return len(all) > 0 && slices.MaxFunc(all, func(a, b destination.Snapshot) int { return a.Time.Compare(b.Time) }).Encrypted
}

// start is the store's revision when the Runner began. It is needed only for backups without a lineage: clients may take the
// store past such a backup before the target can be listed.
type start struct {
	at       time.Time // with a monotonic reading
	revision int64
}

// noteStart sets r.start, if the store answers. A follower sets none: the leader may make a backup before the listing, and date it by
// another clock.
func (r *Runner) noteStart(ctx context.Context) {
	if r.o.Loaded > 0 {
		r.start = &start{r.o.LoadedAt, r.o.Loaded}
		return
	}
	at := time.Now()
	if revision, err := r.committed(ctx); err == nil && revision > 0 && r.o.Leads() {
		r.start = &start{at, revision}
	}
}

// committed calls Options.Committed. Without that function it returns 0.
func (r *Runner) committed(ctx context.Context) (int64, error) {
	if r.o.Committed == nil {
		return 0, nil
	}
	ctx, cancel := context.WithTimeout(ctx, poll)
	defer cancel()
	return r.o.Committed(ctx)
}

// markBuried stores the marks that a listing calls for, and returns the loss that it shows. A mark that cannot be stored is remembered,
// and stops no backup.
func (r *Runner) markBuried(ctx context.Context, all []destination.Snapshot) (*BuriedError, error) {
	s := State{Cluster: r.o.Cluster}
	if r.o.Committed == nil {
		return s.FindBuried(ctx, r.o.Target, all), nil
	}
	var err error
	if s.Revision, err = r.committed(ctx); err != nil { // after the listing, or another server's new backup would seem to be ahead
		return nil, fmt.Errorf("compare them with the store: %w", err)
	}
	if r.o.Lineage != nil {
		s.Lineage = r.o.Lineage()
	}
	failed := s.updateMarks(ctx, r.o.Target, all, s.standingsWith(all, r.observe))
	for _, b := range withMark(all, destination.Buried) {
		r.buried[b.Name()] = true
	}
	r.start = nil
	r.unmarked = failed != nil
	if failed != nil && ctx.Err() == nil {
		r.o.Logger.Warn("a snapshot has writes that the store lacks, but it cannot be marked as buried, so a restart may forget that", "error", failed)
	}
	return s.FindBuried(ctx, r.o.Target, all), nil
}

// observe returns what the Runner knows of a backup besides its mark.
func (r *Runner) observe(b destination.Snapshot) standing.Observation {
	// A backup from before the start with a higher revision has lost writes, even if clients have taken the store past it since.
	aheadAtStart := false
	if r.start != nil {
		madeBeforeStart := r.now().Sub(b.Time) > time.Since(r.start.at)
		aheadAtStart = madeBeforeStart && b.Revision > r.start.revision
	}
	// The target may have refused the mark of a backup that was found buried earlier.
	if aheadAtStart || r.buried[b.Name()] {
		return standing.Missing
	}
	return 0
}

// review stores the marks that a listing calls for, and returns its findings.
func (r *Runner) review(ctx context.Context, all []destination.Snapshot) (f Findings, err error) {
	if f.Buried, err = r.markBuried(ctx, all); err != nil {
		return Findings{}, err
	}
	f.Unmarked = f.Buried != nil && r.unmarked
	// A server that was started without its recipients must not put plain secrets beside encrypted ones.
	switch {
	case !r.o.KeepEncrypted || len(r.o.Recipients) > 0:
	case len(all) == 0 && r.o.OthersEncrypted != nil:
		f.Unencrypted, err = r.o.OthersEncrypted(ctx)
	default:
		f.Unencrypted = LastEncrypted(all, r.o.Cluster)
	}
	return f, err
}

func (r *Runner) report(f Findings) {
	r.findings = f
	r.reviewed = time.Now()
	if r.o.Report != nil {
		r.o.Report(f)
	}
}

// reviewDue reports whether the target must be listed to see if a finding has ended.
func (r *Runner) reviewDue() bool {
	return r.findings != (Findings{}) && time.Since(r.reviewed) >= reviewInterval
}

// byRevision orders the backups of one history as they were made, even if the clock was wrong.
func byRevision(a, b destination.Snapshot) int {
	return cmp.Or(cmp.Compare(a.Revision, b.Revision), a.Time.Compare(b.Time))
}

// ofCluster returns the backups of a cluster, newest first.
func ofCluster(cluster uint64, all []destination.Snapshot) []destination.Snapshot {
	own := slices.DeleteFunc(slices.Clone(all), func(b destination.Snapshot) bool { return b.Cluster != cluster })
	destination.SortSnapshots(own)
	slices.Reverse(own)
	return own
}

// withMark returns the backups that have this mark, with the highest revision first.
func withMark(all []destination.Snapshot, mark destination.Mark) []destination.Snapshot {
	found := slices.DeleteFunc(slices.Clone(all), func(b destination.Snapshot) bool { return b.Mark != mark })
	slices.SortFunc(found, func(a, b destination.Snapshot) int { return byRevision(b, a) })
	return found
}

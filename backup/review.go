package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/backup/standing"
)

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
func LastEncrypted(all []Backup, cluster uint64) bool {
	own := ofCluster(cluster, all)
	if present := withMark(own, ""); len(present) > 0 {
		last := present[0]
		// The store may have gone back to a time before the encryption began.
		lostAndEncrypted := func(b Backup) bool { return b.Mark != "" && b.Encrypted && b.Time.After(last.Time) }
		return last.Encrypted || slices.ContainsFunc(own, lostAndEncrypted)
	}
	if len(own) > 0 {
		all = own
	}
	return len(all) > 0 && slices.MaxFunc(all, func(a, b Backup) int { return a.Time.Compare(b.Time) }).Encrypted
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
func (r *Runner) markBuried(ctx context.Context, all []Backup) (*BuriedError, error) {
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
	for _, b := range withMark(all, Buried) {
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
func (r *Runner) observe(b Backup) standing.Observation {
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
func (r *Runner) review(ctx context.Context, all []Backup) (f Findings, err error) {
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
func byRevision(a, b Backup) int {
	return cmp.Or(cmp.Compare(a.Revision, b.Revision), a.Time.Compare(b.Time))
}

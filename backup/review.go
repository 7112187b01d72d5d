package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

// This file compares a Runner's store with the backups that it finds (invariants 6 and 7).

// ErrUnencrypted means that a backup without encryption would follow an encrypted one.
var ErrUnencrypted = errors.New("the snapshots in this destination are encrypted, but there is no --backup-recipient")

// Findings are the states of a target that need an operator. The zero value has none.
type Findings struct {
	// Buried is set while a backup is buried.
	Buried *BuriedError
	// Unmarked is set if the target lacks the mark of a buried backup, because it cannot be written.
	Unmarked bool
	// Unencrypted is set while Options.KeepEncrypted prevents backups.
	Unencrypted bool
}

// LastEncrypted reports whether a cluster's last backup is encrypted. A cluster without backups takes after the others in the list: it
// may be one of them, with a new ID.
func LastEncrypted(all []Backup, cluster uint64) bool {
	own := ofCluster(cluster, all)
	if present := withMark(own, ""); len(present) > 0 {
		last := present[0]
		// The store may have gone back to a time before the encryption began.
		return last.Encrypted || slices.ContainsFunc(own, func(b Backup) bool { return b.Mark != "" && b.Encrypted && b.Time.After(last.Time) })
	}
	if len(own) > 0 {
		all = own
	}
	return len(all) > 0 && slices.MaxFunc(all, func(a, b Backup) int { return a.Time.Compare(b.Time) }).Encrypted
}

// start is the store's revision when the Runner began. Clients may take the store past a buried backup before the target can be listed.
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

// markBuried marks the listed backups whose revision the store lacks, in the target and in the list. A mark that cannot be stored is
// remembered, and stops no backup.
func (r *Runner) markBuried(ctx context.Context, all []Backup) error {
	if r.o.Committed == nil {
		return nil
	}
	revision, err := r.committed(ctx) // after the listing, or another server's new backup would seem to be ahead
	if err != nil {
		return fmt.Errorf("compare them with the store: %w", err)
	}
	var failed error
	for i, b := range all {
		if b.Cluster != r.o.Cluster || b.Mark != "" {
			continue
		}
		if b.Revision > revision || r.lackedAtStart(b) || r.buried[b.Name()] {
			all[i].Mark = Buried
			r.buried[b.Name()] = true
			if failed == nil {
				failed = PutMark(ctx, r.o.Target, b, Buried)
			}
		}
	}
	r.start = nil
	r.unmarked = failed != nil
	if failed != nil && ctx.Err() == nil {
		r.o.Logger.Warn("a buried snapshot cannot be marked, so a restart may forget it", "error", failed)
	}
	return nil
}

// lackedAtStart reports whether a backup is older than this Runner, and was ahead of the store then.
func (r *Runner) lackedAtStart(b Backup) bool {
	return r.start != nil && b.Revision > r.start.revision && r.now().Sub(b.Time) > time.Since(r.start.at)
}

// review sets the findings from a listing.
func (r *Runner) review(all []Backup) {
	f := Findings{Unencrypted: r.o.KeepEncrypted && len(r.o.Recipients) == 0 && LastEncrypted(all, r.o.Cluster)}
	if b, ok := furthestBuried(ofCluster(r.o.Cluster, all)); ok {
		f.Buried = &BuriedError{b}
		f.Unmarked = r.unmarked
	}
	r.report(f)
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

package audit

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/archive/ship"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Schedule describes the scheduled backups of a store.
type Schedule struct {
	Runner *backup.Runner
	// Place, Keep and Cluster are those of the Runner.
	Place   destination.Target
	Keep    backup.Keep
	Cluster uint64
	// Continuous is set if the store has a continuous backup too. A plain restore then takes that one.
	Continuous *ship.Shipper
}

// scheduled is the kind of the scheduled snapshots.
type scheduled struct {
	*Auditor
	Schedule
	// replaced is set from a call of MakeNow until the chosen snapshot is usable. Further snapshots would only displace the past.
	replaced bool
	// retried is when a check without a verdict was last repeated in the background.
	retried time.Time
	// marks is the last result of source.DamageMarks.
	marks map[string]bool
}

// Scheduled returns the Auditor of scheduled backups.
func Scheduled(o Options, s Schedule) *Auditor {
	if dir, ok := s.Place.(*destination.Directory); ok {
		s.Place = dir.ReadOnly() // the listings of the Runner's directory write to it
	}
	a := newAuditor(o, mvcc.ScheduledBackup, s.Place.String())
	a.noun = "scheduled backup"
	a.kind = &scheduled{Auditor: a, Schedule: s}
	return a
}

const errNoSnapshot = pending("the store's snapshot is not complete yet")

func (s *scheduled) lag() (time.Duration, bool) {
	last, age := s.Runner.Last()
	return age + time.Millisecond, !last.Time.IsZero()
}

func (s *scheduled) testTakeover(ctx context.Context, known inventory) error {
	all, err := source.Snapshots(ctx, s.Place)
	newest := known.Snapshots[max(len(known.Snapshots)-1, 0):]
	arrives := slices.ContainsFunc(all, func(b destination.Snapshot) bool {
		if len(newest) == 0 {
			return true
		}
		// The retention may have removed the inventory's newest snapshot after a later one.
		isLater := b.Cluster == s.Cluster && b.Revision > newest[0].Revision
		return momentOf(b) == newest[0] || isLater
	})
	switch {
	case err != nil:
		return err
	case !arrives:
		return errNotShared
	case s.Keyless && all[len(all)-1].Encrypted && backup.LastEncrypted(all, s.Cluster):
		return errNoKey
	}
	return s.probe(ctx)
}

func (s *scheduled) next(ctx context.Context) check {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-s.Runner.Listed():
		case <-s.asked:
			if s.Dir == "" { // listing a bucket costs money
				if !s.retryDue() {
					continue
				}
				s.retried = time.Now()
			}
		}
		return retrying(func(ctx context.Context, attempt int) (condition.Evidence, error) {
			return s.checkOnce(ctx, condition.Light, attempt)
		})
	}
}

// retryDue reports whether to list a bucket for want of a verdict. The Runner's next listing may be a day away.
func (s *scheduled) retryDue() (due bool) {
	s.locked(func() { due = s.last.State != condition.Kept && time.Since(s.retried) >= slowRetryPause })
	return due
}

func (s *scheduled) checkFully(ctx context.Context, attempt int) (condition.Evidence, error) {
	return s.checkOnce(ctx, condition.Full, attempt)
}

// checkOnce makes one attempt at a check. Only a check with full effort tests a write, and asks the Runner for a snapshot that is due.
func (s *scheduled) checkOnce(ctx context.Context, effort condition.Effort, attempt int) (e condition.Evidence, err error) {
	lag, _ := s.lag()
	last, _ := s.Runner.Last() // before the listing, which must confirm it
	var all []destination.Snapshot
	list := func() (err error) {
		all, err = source.Snapshots(ctx, s.Place)
		return err
	}
	if err := s.noteOutage(list()); err != nil {
		return e, err
	}
	ix, err := s.load(ctx, list)
	if err != nil {
		return e, err
	}
	store := backup.State{Cluster: s.Cluster, Revision: ix.Rev, Lineage: ix.Lineage()}
	l := listing{store: store, all: all, last: last, chosen: last}
	if s.Continuous == nil {
		l.chosen, _, l.refused = source.ChooseSnapshot(ctx, s.Place, all)
	}
	if err := s.compareInventory(ctx, l, effort); err != nil {
		return e, err
	}
	listed := slices.ContainsFunc(all, func(b destination.Snapshot) bool { return b.Name() == last.Name() })
	if effort == condition.Full && attempt == 0 {
		if err := s.noteOutage(s.probe(ctx)); err != nil {
			return e, err
		}
		if !listed || !s.Runner.Settled() {
			return listAgain(s.runAndFlush(ctx, s.Runner.Refresh))
		}
	}
	// The Runner may have made a snapshot during the listing, and removed one that this check has expected.
	lastNow, _ := s.Runner.Last()
	lastReplaced := !listed && lastNow != last
	chosenRemoved := errors.Is(l.refused, fs.ErrNotExist)
	if lastReplaced || chosenRemoved {
		return listAgain(nil)
	}
	if !listed {
		return e, errNoSnapshot
	}
	undated := walltime.Unset(s.Now().UnixMilli()) && s.Runner.Stats().Successes == 0 // the snapshot may be from any earlier boot
	if effort == condition.Full && undated && last.Revision < ix.Rev {
		return listAgain(s.runAndFlush(ctx, s.Runner.MakeNow))
	}
	return s.judge(ctx, l, lag)
}

// listing has the snapshots of a destination, the oldest first.
type listing struct {
	all []destination.Snapshot
	// store is newer than the listing. last is older, and is the newest snapshot that the Runner has verified.
	store backup.State
	last  destination.Snapshot
	// chosen and refused are the results of source.ChooseSnapshot.
	chosen  destination.Snapshot
	refused error
}

// owns reports whether a snapshot is of the store's present history.
func (l listing) owns(b destination.Snapshot) bool {
	return b.Cluster == l.store.Cluster && l.store.Standings([]destination.Snapshot{b})[0].Own()
}

// judge returns the evidence of a listing that has the Runner's last snapshot.
func (s *scheduled) judge(ctx context.Context, l listing, lag time.Duration) (e condition.Evidence, err error) {
	reviewed := slices.Clone(l.all)
	_ = l.store.Review(ctx, nil, reviewed) // it cannot fail without a target
	if buried := l.store.FindBuried(ctx, s.Place, reviewed); buried != nil {
		return broken(condition.BuriedSnapshot, buried.Error(), s.Remedies.Snapshot(buried.Backup)), nil
	}
	if l.refused != nil && !errors.Is(l.refused, source.ErrWhichSnapshot) {
		return e, l.refused
	}
	unusable := l.refused != nil || !l.owns(l.chosen)
	for _, b := range slices.Backward(l.all) {
		ofOtherStore := b.Cluster != s.Cluster && b.Mark != destination.Accepted
		if unusable && s.Continuous == nil && ofOtherStore {
			return broken(condition.SeveralStores,
				fmt.Sprintf("the destination also has snapshots of the cluster %x, so a restore would not choose this store's", b.Cluster),
				s.Remedies.Snapshot(b).OrIf("they belong to another store that still runs", s.Remedies.Elsewhere()...)), nil
		}
	}
	if unusable || s.inventory.damaged(l.chosen.Name()) {
		return s.replaceUnusable(ctx, l)
	}
	s.replaced = false
	if s.Continuous != nil {
		return condition.KeptUnless(), nil
	}
	switch catalog, err := archive.List(ctx, s.Place); {
	case errors.Is(err, fs.ErrPermission): // the credentials may be good for only one kind
	case err != nil:
		return e, err
	case len(catalog.Stores)+len(catalog.Strays) > 0:
		return broken(condition.SeveralStores, "a restore would choose the continuous backup in "+s.place+", which this server does not write",
			remedy.If("it is this store's backup", s.Remedies.Change("backup-continuous", "5s")...).
				OrIf("you need none of its data", remedy.MoveAway(s.place+"continuous")).Losing("the moments of that backup")), nil
	}
	oldest := slices.IndexFunc(l.all, func(b destination.Snapshot) bool { return l.owns(b) && !s.inventory.damaged(b.Name()) })
	return kept(lag, l.all[oldest].Time), nil
}

// replaceUnusable has a snapshot made, because a restore cannot use the one that it would choose. If that has not helped, it returns the
// condition.
func (s *scheduled) replaceUnusable(ctx context.Context, l listing) (condition.Evidence, error) {
	if s.Runner.Stats().Running {
		return condition.Evidence{}, errNoSnapshot
	}
	if !s.replaced {
		s.replaced = true
		return listAgain(s.runAndFlush(ctx, s.Runner.MakeNow))
	}
	text := "a restore would choose " + l.chosen.Name() + ", which is damaged or not of this store"
	if l.refused != nil {
		text = "a restore would be refused: " + l.refused.Error()
	}
	if l.chosen.Time.IsZero() {
		return failing(text, nil), nil
	}
	move := remedy.MoveAway(l.obstacle().Name()).Noting("That snapshot is in " + s.place)
	return failing(text, remedy.If("a restore should choose this store's newest snapshot", move)), nil
}

// obstacle returns the snapshot that keeps a restore from choosing the store's newest one. A drill raises the revision, so the snapshots
// of a drill are far above those of the store that goes on.
func (l listing) obstacle() destination.Snapshot {
	if beside, ok := errors.AsType[*source.BesideCopyError](l.refused); ok && l.store.Revision >= l.chosen.Revision {
		return beside.Later // the store is that copy, and a wrong clock has dated one of the two
	}
	return l.chosen
}

// runAndFlush waits for work of the Runner, and then uploads the continuous backup. A restore would refuse a continuous backup that is
// older than the new snapshot.
func (s *scheduled) runAndFlush(ctx context.Context, work func(context.Context) error) error {
	err := s.catchUp(ctx, s.Runner.Failure(), work)
	if err == nil && s.Continuous != nil && s.Continuous.Failure() == nil {
		_ = s.Continuous.Flush(ctx) // it has an Auditor of its own
	}
	return err
}

// probe tests whether the destination can be written. In a directory, Sweep removes a file that stays.
func (s *scheduled) probe(ctx context.Context) error { return probeSnapshots(ctx, s.Place, s.Cluster) }

func probeSnapshots(ctx context.Context, place destination.Target, cluster uint64) error {
	name := fmt.Sprintf("keelson-%016x-probe-%08x.part", cluster, rand.Uint32())
	if err := place.PutObject(ctx, name, []byte("\n")); err != nil {
		return err
	}
	_ = place.RemoveObject(ctx, name) // a bucket may forbid that
	return nil
}

// compareInventory compares a listing with the inventory, and sets the lasting conditions.
func (s *scheduled) compareInventory(ctx context.Context, l listing, effort condition.Effort) (err error) {
	// An operator may put a damaged file back, and only its sum can then prove it intact.
	oldSumNeeded := s.inventory.Loss != 0 && slices.Contains(s.inventory.Damaged, s.inventory.Summed)
	if name, sum := s.Runner.LastMade(); name == l.last.Name() && l.last.Encrypted && !oldSumNeeded {
		s.inventory.Summed, s.inventory.Sum = idOf(name), sum[:]
	}
	// A light check saves this listing in a bucket. But a server that has just started needs the marks, or it would end a loss that only
	// a mark shows.
	lossWithoutMarks := s.marks == nil && s.inventory.Loss != 0
	if effort == condition.Full || s.Dir != "" || lossWithoutMarks {
		marks, err := source.DamageMarks(ctx, s.Place)
		if err != nil {
			return err
		}
		s.marks = marks
	}
	var files []file
	s.marked = nil
	for _, b := range slices.Backward(l.all) {
		if !l.owns(b) {
			continue
		}
		f := file{id: idOf(b.Name()), size: b.Size, needed: b.Name() == l.chosen.Name(), check: func(ctx context.Context, wholeBytes int64) error {
			return s.check(ctx, b, l, wholeBytes)
		}}
		accepted := s.marks[source.AcceptedDamageMark(b)]
		f.marked = accepted || s.marks[source.DamageMark(b)]
		if f.marked && !accepted {
			s.marked = append(s.marked, b.Name()+" is damaged")
		}
		files = append(files, f)
	}
	s.compareSizes(files)
	if effort == condition.Full {
		b := snapshotsInBucket
		if s.Dir != "" {
			b = snapshotsInDir
		}
		err = s.sample(ctx, files, b)
	}
	loss := s.updateInventory(ctx, l)
	s.setConditions(loss)
	s.save(ctx)
	return err
}

// check implements file.check. A shorter read must not clear a snapshot in which a whole one has found damage.
func (s *scheduled) check(ctx context.Context, b destination.Snapshot, l listing, wholeBytes int64) error {
	switch damaged := s.inventory.damaged(b.Name()); {
	case b.Name() == l.chosen.Name(): // a restore would read this one, so it gets the whole budget
	case !damaged:
		wholeBytes = min(wholeBytes, olderSnapshotBytes)
	case s.inventory.Loss == 0: // its loss was accepted
		return errUnread
	}
	if idOf(b.Name()) == s.inventory.Summed && b.Size <= wholeBytes {
		return checkSum(ctx, s.Place, b, s.inventory.Sum)
	}
	return checkSnapshot(ctx, s.Place, b, wholeBytes)
}

// updateInventory replaces the inventory by what the listing has. If snapshots are lost, it leaves the inventory and returns backup_lost.
// It stores the marks for damage that an operator has accepted.
func (s *scheduled) updateInventory(ctx context.Context, l listing) []condition.Condition {
	had := &s.inventory
	lost := had.lostSnapshots(l.all, s.Keep, s.Now())
	complete := len(lost) == 0 && len(s.marked) == 0
	expiredInBucket := len(lost) > 0 && s.byLifecycle(lost, l.all)
	if !complete && !expiredInBucket {
		if !s.hasAcceptedLoss(ctx) {
			return s.lost(describeSnapshots(lost), 0)
		}
		if err := s.putAcceptedDamage(ctx, l); err != nil {
			return s.lost(describeSnapshots(lost), 0) // the next check tries again
		}
	}
	var present []moment
	for _, b := range l.all {
		permanent := slices.Contains(had.Snapshots, momentOf(b)) || l.stays(b, s.Now())
		if l.owns(b) && permanent && !had.damaged(b.Name()) {
			present = append(present, momentOf(b))
		}
	}
	had.Loss = 0
	had.KeepCount, had.KeepFor = s.Keep.Count, s.Keep.For
	had.Snapshots = bothEnds(present)
	return nil
}

// describeSnapshots names the lost snapshots for Auditor.lost.
func describeSnapshots(lost []moment) string {
	switch len(lost) {
	case 0:
		return ""
	case 1:
		return "the snapshot of " + lost[0].String()
	}
	return fmt.Sprintf("snapshots between %s and %s", lost[0], lost[len(lost)-1])
}

// lateRemoval is how long after its failure a request to remove a file may still take effect.
const lateRemoval = time.Minute

// stays reports whether a snapshot may enter the inventory. A server discards a snapshot whose read-back has failed, and that removal
// would look like a loss. The server sends the removal before it begins the next snapshot.
func (l listing) stays(b destination.Snapshot, now time.Time) bool {
	if b.Name() == l.last.Name() {
		return true // the Runner has verified it
	}
	followedLongAgo := func(next destination.Snapshot) bool {
		return next.Time.After(b.Time) && now.Sub(next.Time) >= lateRemoval
	}
	return b.Time.Before(l.last.Time) && slices.ContainsFunc(l.all, followedLongAgo)
}

// byLifecycle reports whether a lifecycle rule of the bucket explains a loss. Such a rule counts in days, and removes the oldest snapshots.
func (s *scheduled) byLifecycle(lost []moment, listed []destination.Snapshot) bool {
	had := s.inventory.Snapshots
	leftToBucket := s.Dir == "" && s.Keep == (backup.Keep{})
	if !leftToBucket || len(lost) == len(had) {
		return false
	}
	onlyOldest := slices.Equal(lost, had[:len(lost)])
	dayOld := expired(lost[len(lost)-1], 24*time.Hour, s.Now())
	// A lost snapshot that is still listed is damaged, and no rule does that.
	anyDamaged := slices.ContainsFunc(listed, func(b destination.Snapshot) bool { return slices.Contains(lost, momentOf(b)) })
	return onlyOldest && dayOld && !anyDamaged
}

// hasAcceptedLoss reports whether keelson backup accept has left its file for the present loss.
func (s *scheduled) hasAcceptedLoss(ctx context.Context) bool {
	if s.inventory.Loss == 0 {
		return false
	}
	_, err := s.Place.ReadObject(ctx, s.inventory.Loss.mark(), 0, 1)
	ofOtherUser := s.Dir != "" && errors.Is(err, fs.ErrPermission) // root may have run the command
	return err == nil || ofOtherUser
}

// putAcceptedDamage stores a mark for each damaged snapshot. Without them, keelson backup verify would go on failing.
func (s *scheduled) putAcceptedDamage(ctx context.Context, l listing) error {
	for _, b := range l.all {
		mark := source.AcceptedDamageMark(b)
		if !s.inventory.damaged(b.Name()) || s.marks[mark] {
			continue
		}
		if err := s.Place.PutObject(ctx, mark, []byte("\n")); err != nil {
			return err
		}
		s.marks[mark] = true
	}
	return nil
}

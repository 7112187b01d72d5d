package ship

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/destination"
)

// farAhead is how far in the future a time must lie to count as that of a wrong clock.
const farAhead = 24 * time.Hour

// window is the range of times that a retention wants: after the cutoff, and up to the horizon. Both are Unix milliseconds.
//
// A time beyond the horizon comes from a clock that was far ahead, and says nothing about the object's age. If such an object counted
// as young, it would keep all later objects until that day.
type window struct{ cutoff, horizon int64 }

func (w window) has(o *archive.Object) bool { return w.cutoff < o.Latest && o.Latest <= w.horizon }

const (
	// unknownKeepFor is the shortest retention for a timeline whose server has not noted its own.
	unknownKeepFor = 30 * 24 * time.Hour
	// beyondLog is above every position.
	beyondLog int64 = 1 << 62
)

// window returns the times that a retention wants of the i-th timeline. keepFor is at least Options.KeepFor.
func (k *keeper) window(store *archive.StoreBackup, i int, keepFor time.Duration) window {
	wall := k.wall()
	now := k.clock.now(wall)
	if keepFor > k.opts.KeepFor {
		// The clock hides a jump only for this server's own retention. The rest of a longer one must be proven by objects.
		// Older timelines are left out, because they may have times from the middle of a jump.
		now = min(now, provenTime(store.Timelines[:i+1], wall, keepFor))
	}
	return window{cutoff: now - keepFor.Milliseconds(), horizon: wall.Add(farAhead).UnixMilli()}
}

// retentions returns how long each timeline's moments stay. A timeline of which nothing may be removed is absent.
//
// This server may be a copy that an operator has started with a short retention. So it must not apply that retention to the timeline of
// another server, which may be production's.
func (k *keeper) retentions(store *archive.StoreBackup, own *archive.Timeline) map[*archive.Timeline]time.Duration {
	yielding := false
	if own != nil {
		yielding = k.yieldToLongerRetention(own)
	}
	all := map[*archive.Timeline]time.Duration{}
	for _, t := range store.Timelines {
		theirs, noted := t.MostKept()
		switch {
		case t.Trunk != nil:
			// The objects of a branch go with those of its trunk.
		case t == own, own != nil && own.Follows(t):
			// The timeline before a gap is this server's own history too, and so is the one before an earlier gap.
			own = t
			if !yielding {
				all[t] = k.opts.KeepFor
			}
		case t.Noted(archive.Accepted):
			// An operator has given the timeline up, so its server has no say any more.
			all[t] = k.opts.KeepFor
		case !noted:
			// An earlier release has written the timeline, or the note is lost.
			all[t] = max(k.opts.KeepFor, unknownKeepFor)
		case theirs.KeepFor > 0:
			all[t] = max(k.opts.KeepFor, theirs.KeepFor)
		default:
			// Its server keeps everything.
		}
	}
	return all
}

// yieldToLongerRetention reports whether the server's own timeline must stay whole, because it has a note with a longer retention.
// It starts or extends the wait in keeper.yieldUntil.
//
// The note may be this server's own, from before an operator shortened the retention. It may also be that of a clone that writes into
// the same timeline. The two cases look the same, so the server waits for a few listings. A clone that still runs notes its retention
// again in that time, and the wait begins anew.
func (k *keeper) yieldToLongerRetention(own *archive.Timeline) bool {
	most, noted := own.MostKept()
	if !noted || !most.Outlasts(k.opts.KeepFor) {
		k.yieldUntil = time.Time{}
		return false
	}
	// Without a cursor the place refuses this server's writes. The newest note may then be the former one, and not a clone's objection.
	newest, _ := own.Settings()
	objected := newest.Outlasts(k.opts.KeepFor) && k.current().cursor != nil
	if k.yieldUntil.IsZero() || objected {
		k.yieldUntil = time.Now().Add(yieldListings * k.betweenListings(roundOf(most.Interval)))
	}
	return time.Now().Before(k.yieldUntil)
}

// yieldListings is how many of its listings a server has to note its retention again.
const yieldListings = 3

// expire removes the moments that are older than their retention. own is the server's own timeline, and may be nil.
func (k *keeper) expire(ctx context.Context, store *archive.StoreBackup, own *archive.Timeline) error {
	if k.opts.KeepFor == 0 {
		return nil
	}
	k.clock.observe(k.wall(), store, k.opts.KeepFor)
	retentions := k.retentions(store, own)

	// A timeline with buried writes may be the only copy of those writes. It stays whole until an operator has accepted their loss.
	buried := store.Buried(own)
	for _, t := range slices.Concat(buried, k.buriedForOthers(ctx, store, retentions)) {
		if t != own {
			delete(retentions, cmp.Or(t.Trunk, t))
		}
	}

	r := remover{Shipper: k.Shipper}
	olderRemains := false
	for i, t := range slices.Backward(store.Timelines) { // the oldest first
		gone := false
		if keepFor, mayExpire := retentions[t]; mayExpire {
			wanted := k.window(store, i, keepFor)
			// Within a timeline, only its own objects prove an age.
			within := wanted
			within.cutoff = min(wanted.cutoff, k.clock.nowIn(store.Timelines[i:i+1], k.wall(), keepFor)-keepFor.Milliseconds())

			// Age alone is not enough to remove a whole timeline. After a long stop it may be the only backup.
			obsolete := t != own && olderThan(t, wanted.cutoff) && k.replaced(ctx, store, i, wanted)
			if obsolete {
				emptied := r.removeBefore(ctx, t, beyondLog)
				// A timeline's first claim may explain why an older timeline was left, as after a restore. Without that claim the older
				// one would look buried. So the claims and notes stay for as long as an older timeline does.
				if emptied && !olderRemains {
					gone = r.removeAll(ctx, slices.Concat(t.Notes, t.Claims))
				}
			} else if base := oldestWanted(t, within); base != nil {
				r.removeReplacedBy(ctx, t, base)
			}
		}
		if !gone && t.Head() != nil && t.Trunk == nil && !slices.Contains(buried, t) {
			olderRemains = true
		}
	}
	return r.err
}

// buriedForOthers returns the timelines that the servers of other timelines keep as buried.
//
// A restore gives up those writes, so they are not buried for this server. But the restore may have been a drill, and this server may be
// the drill's copy. So the timelines stay until the restored store has replaced the other server for a whole retention.
func (k *keeper) buriedForOthers(ctx context.Context, store *archive.StoreBackup, retentions map[*archive.Timeline]time.Duration) (all []*archive.Timeline) {
	lastRestore := int64(0) // the number of its timeline
	for _, t := range store.Timelines {
		if t.Reason == archive.Restored {
			lastRestore = max(lastRestore, t.ID.Number)
		}
	}
	for i, other := range store.Timelines {
		mayBeProduction := other.ID.Number < lastRestore && other.Head() != nil && !other.Noted(archive.Accepted)
		if !mayBeProduction {
			continue
		}
		if wanted := k.window(store, i, max(retentions[other], k.opts.KeepFor)); k.replaced(ctx, store, i, wanted) {
			continue
		}
		for _, t := range store.Buried(other) {
			if t.ID.Number < other.ID.Number {
				all = append(all, t)
			}
		}
	}
	return all
}

// replaced reports whether a newer timeline than the i-th can take its place.
func (k *keeper) replaced(ctx context.Context, store *archive.StoreBackup, i int, wanted window) bool {
	newer := store.Timelines[:i]
	cutoff := k.clock.nowIn(newer, k.wall(), k.opts.KeepFor) - k.opts.KeepFor.Milliseconds()
	for _, t := range newer {
		coversRetention := t.Head() != nil && t.Spans[0].First.Time.UnixMilli() <= cutoff
		// A recent claim means that the timeline has not been the newer one for long. The other server may still run.
		claimedRecently := slices.ContainsFunc(t.Claims, wanted.has)
		if !coversRetention || claimedRecently {
			continue
		}
		if intact, _ := k.hasIntactBase(ctx, t.Head()); intact { // after an error the next round asks again
			return true
		}
	}
	return false
}

// olderThan reports whether no log object, claim or base of a timeline is dated after the cutoff.
func olderThan(t *archive.Timeline, cutoff int64) bool {
	young := func(o *archive.Object) bool { return o.Latest > cutoff }
	return !slices.ContainsFunc(t.Logs, young) && !slices.ContainsFunc(t.Claims, young) &&
		!slices.ContainsFunc(t.Bases, func(b *archive.Base) bool { return b.Latest > cutoff })
}

// oldestWanted returns the oldest base that must stay, or nil if nothing can go. It is the last base that has only expired objects
// before it. The base itself has expired too, but the wanted moments after it are restored from it.
func oldestWanted(t *archive.Timeline, wanted window) (base *archive.Base) {
	// The clock may have gone back, so an old date may follow a young one. Nothing after the first young log object may go.
	firstYoung := beyondLog
	if i := slices.IndexFunc(t.Logs, wanted.has); i >= 0 {
		firstYoung = t.Logs[i].From.Position
	}
	for i := range t.Spans {
		for _, b := range t.Spans[i].Bases {
			if wanted.has(b.Parts[0]) || b.To.Position > firstYoung {
				return base
			}
			// A reader may be unable to begin at a base that lies within a merged object.
			if b.Latest <= wanted.cutoff && t.Spans[i].Borders(b) {
				base = b
			}
		}
	}
	return base
}

// maxLocked is how many locked objects one task tries to remove in a round. Later objects are younger, so they are locked too.
const maxLocked = 4

// remover removes objects. It stops sending requests after the first failure, and after maxLocked objects that a lock protects.
type remover struct {
	*Shipper
	locked int
	err    error
}

func (r *remover) done() bool { return r.err != nil || r.locked >= maxLocked }

// removeReplacedBy removes the objects before a base of the timeline's spans.
//
// The base may be bad: its writer may have crashed before the read-back. The objects before it would then be the only way to the later
// moments. So nothing is removed until a base at that position has been read back.
func (r *remover) removeReplacedBy(ctx context.Context, t *archive.Timeline, b *archive.Base) {
	hasOlderBase := t.Bases[0].To.Position < b.To.Position
	hasOlderLog := len(t.Logs) > 0 && t.Logs[0].From.Position < b.To.Position
	if !hasOlderBase && !hasOlderLog || r.done() {
		return
	}
	i := slices.IndexFunc(t.Spans, func(s archive.Span) bool { return slices.Contains(s.Bases, b) })
	var intact bool
	intact, r.err = r.intactAt(ctx, &t.Spans[i], b)
	if intact {
		r.removeBefore(ctx, t, b.To.Position)
	}
}

// remove removes one object.
func (r *remover) remove(ctx context.Context, o *archive.Object) (gone bool) {
	if r.done() {
		return false
	}
	r.checked.Delete(o.Name())
	err := r.opts.Place.RemoveObject(ctx, o.Name())
	if errors.Is(err, destination.ErrLocked) {
		r.locked++
	} else if err != nil {
		r.err = fmt.Errorf("remove an object: %w", err)
	}
	return err == nil
}

// removeAll removes objects in order, and stops at the first one that stays.
func (r *remover) removeAll(ctx context.Context, objects []*archive.Object) (allGone bool) {
	for _, o := range objects {
		if gone := r.remove(ctx, o); !gone {
			return false
		}
	}
	return true
}

// removeBase removes a base, and begins with its last part. That part is the youngest, so its lock ends last. While it is locked, the
// base stays whole.
func (r *remover) removeBase(ctx context.Context, b *archive.Base) (gone bool) {
	parts := slices.Clone(b.Parts)
	slices.Reverse(parts)
	return r.removeAll(ctx, parts)
}

// removeBefore removes the bases before a position, and then the log up to there. In the other order, a crash in between would leave
// a base without its log, which looks like lost objects.
func (r *remover) removeBefore(ctx context.Context, t *archive.Timeline, position int64) (allGone bool) {
	allGone = t.Omitted == 0 // a later listing shows the omitted objects
	for _, b := range t.Bases {
		if b.To.Position >= position {
			continue
		}
		if gone := r.removeBase(ctx, b); !gone {
			// A base that stays keeps everything after it.
			position = b.To.Position
			allGone = false
		}
	}
	for _, o := range t.Logs {
		if o.To.Position > position {
			continue
		}
		if gone := r.remove(ctx, o); !gone {
			allGone = false
		}
	}
	return allGone
}

// clock tells the time by which objects expire.
//
// If the wall clock jumped a year ahead, every object would look old, and the next round would remove the whole history. So clock
// ignores a jump ahead until it has lasted for a whole period, by the monotonic clock. The period is Options.KeepFor. By then all
// objects from before the jump have really expired.
//
// The clock tracks an offset: the wall clock's time less the monotonic time since the first observation, in Unix milliseconds. The
// offset stays the same until the wall clock jumps.
type clock struct {
	// first is the time of the first observation. Both times have a monotonic reading.
	first, periodBegan time.Time
	// trusted is the lowest offset of the last period, and lowest is that of the present period.
	trusted, lowest int64
	// corrected is the first time in the backup that lay far ahead at the first observation, or 0. A wall clock that reaches it has booted
	// in the past, and was set since. That counts as a start. Otherwise a server that never runs for a whole period would remove nothing.
	corrected int64
}

// observe notes the wall clock's time.
func (c *clock) observe(wall time.Time, store *archive.StoreBackup, period time.Duration) {
	wasSetAfterBoot := c.corrected != 0 && wall.UnixMilli() >= c.corrected
	if c.first.IsZero() || wasSetAfterBoot {
		// The jump may have happened before this start. So the first period trusts only the time that the backup proves.
		*c = clock{first: time.Now(), periodBegan: time.Now(), trusted: provenTime(store.Timelines, wall, period), lowest: wall.UnixMilli()}
		times := objectTimes(store.Timelines, math.MaxInt64)
		if i, _ := slices.BinarySearch(times, wall.Add(farAhead).UnixMilli()); i < len(times) {
			c.corrected = times[i]
		}
	}
	offset := wall.UnixMilli() - time.Since(c.first).Milliseconds()
	c.lowest = min(c.lowest, offset)
	if time.Since(c.periodBegan) >= period {
		c.trusted = c.lowest
		c.lowest = offset
		c.periodBegan = time.Now()
	}
}

// now returns the present in Unix milliseconds. It is never later than the wall clock's time. A step back counts at once, also after the
// clock has returned, because young objects may have its time.
func (c *clock) now(wall time.Time) int64 {
	return min(wall.UnixMilli(), min(c.trusted, c.lowest)+time.Since(c.first).Milliseconds())
}

// nowIn is like now, for judging the age of these timelines. In the first period only their own objects prove it, because another
// timeline may have times from the middle of their jump.
func (c *clock) nowIn(timelines []*archive.Timeline, wall time.Time, period time.Duration) int64 {
	running := time.Since(c.first)
	if running >= period {
		return c.now(wall)
	}
	return min(c.now(wall), provenTime(timelines, wall.Add(-running), period)+running.Milliseconds())
}

// provenTime returns the present for a server that has just started, in Unix milliseconds.
//
// The clock may have jumped before the start, and objects may already have the wrong time. So provenTime walks back from the newest
// object, and adds up the gaps between the objects until it has counted a period. The result lies one period after that point.
//
// A long gap is a pause of the store or a jump of the clock. The newest long gap counts for nothing. Each older one counts for a little,
// so that the backup of a store that rarely runs still expires. Snapshots have a rule of their own: DESIGN.md in package archive says why.
func provenTime(timelines []*archive.Timeline, wall time.Time, period time.Duration) int64 {
	times := objectTimes(timelines, wall.UnixMilli())
	if len(times) == 0 {
		return wall.UnixMilli()
	}
	long := (baseAge(period) * 3 / 2).Milliseconds()
	at := times[len(times)-1]
	left := period.Milliseconds()
	longCountsAs := int64(0)
	for _, earlier := range slices.Backward(times) {
		counted := at - earlier
		if counted > long {
			counted = longCountsAs
			longCountsAs = min(long, period.Milliseconds()/pausesInPeriod)
		}
		if counted >= left {
			break
		}
		at = earlier
		left -= counted
	}
	return at - left + period.Milliseconds()
}

// pausesInPeriod is the least number of long gaps that add up to a period.
const pausesInPeriod = 8

// objectTimes returns the times of the bases and log objects up to a limit, sorted.
func objectTimes(timelines []*archive.Timeline, limit int64) (times []int64) {
	for _, t := range timelines {
		for _, b := range t.Bases {
			times = append(times, b.Latest)
		}
		for _, o := range t.Logs {
			times = append(times, o.Earliest, o.Latest)
		}
	}
	times = slices.DeleteFunc(times, func(at int64) bool { return at > limit })
	slices.Sort(times)
	return times
}

package ship

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/archive"
)

// farAhead is how far in the future a time must lie to count as that of a wrong clock.
const farAhead = 24 * time.Hour

// window holds the wanted times: those after the cutoff, up to the horizon. Both are Unix milliseconds. A time beyond the horizon says
// nothing about its object's age. If it counted as young, it would keep all later objects until that day.
type window struct{ cutoff, horizon int64 }

func (w window) has(o *archive.Object) bool { return w.cutoff < o.Latest && o.Latest <= w.horizon }

// unknownKeepFor is the shortest retention for a timeline whose server has not noted its own.
const unknownKeepFor = 30 * 24 * time.Hour

// window returns the times that a retention wants of the i-th timeline. The retention is not shorter than Options.KeepFor. If it is
// longer, older timelines prove no age, because they may have times from the middle of a jump.
func (k *keeper) window(store *archive.Store, i int, keepFor time.Duration) window {
	wall := k.wall()
	now := k.clock.now(wall)
	if keepFor > k.opts.KeepFor {
		now = min(now, provenTime(store.Timelines[:i+1], wall, keepFor))
	}
	return window{now - keepFor.Milliseconds(), wall.Add(farAhead).UnixMilli()}
}

// retentions returns how long each timeline's moments stay (rule SH9). It leaves out the timelines of which nothing may be removed.
func (k *keeper) retentions(store *archive.Store, own *archive.Timeline) map[*archive.Timeline]time.Duration {
	all := map[*archive.Timeline]time.Duration{}
	yields := own != nil && k.yieldToLongerRetention(own)
	for _, t := range store.Timelines {
		settings, known := t.MostKept()
		switch {
		case t.Trunk != nil: // its objects go with those of the trunk
		case t == own || own != nil && own.Follows(t):
			if own = t; !yields {
				all[t] = k.opts.KeepFor
			}
		case t.Noted(archive.Accepted):
			all[t] = k.opts.KeepFor
		case !known:
			all[t] = max(k.opts.KeepFor, unknownKeepFor)
		case settings.KeepFor > 0:
			all[t] = max(k.opts.KeepFor, settings.KeepFor)
		}
	}
	return all
}

// yieldToLongerRetention reports whether the server's own timeline must stay whole, because another server has noted a longer retention there (rule SH11).
// That server may have been this one, before an operator changed the flag. If it is a clone that still runs, it notes its retention again.
func (k *keeper) yieldToLongerRetention(own *archive.Timeline) bool {
	most, known := own.MostKept()
	if !known || !most.Outlasts(k.opts.KeepFor) {
		k.yieldUntil = time.Time{}
		return false
	}
	// Without a cursor, the newest note is the former one because the place has refused this server's.
	last, _ := own.Settings()
	if k.yieldUntil.IsZero() || last.Outlasts(k.opts.KeepFor) && k.current().cursor != nil {
		k.yieldUntil = time.Now().Add(yieldListings * k.betweenListings(roundOf(most.Interval)))
	}
	return time.Now().Before(k.yieldUntil)
}

// yieldListings is how many of its listings a server has to note its retention again.
const yieldListings = 3

// expire removes the moments that are older than their retention (rule SH5). The server's own timeline may be nil.
func (k *keeper) expire(ctx context.Context, store *archive.Store, own *archive.Timeline) error {
	if k.opts.KeepFor == 0 {
		return nil
	}
	k.clock.observe(k.wall(), store, k.opts.KeepFor)
	retentions, r := k.retentions(store, own), remover{Shipper: k.Shipper}
	buried := store.Buried(own)
	for _, t := range slices.Concat(buried, k.buriedForOthers(ctx, store, retentions)) {
		if t != own {
			delete(retentions, cmp.Or(t.Trunk, t))
		}
	}
	// The first claim of a timeline may be what settles an older one. So it stays for as long as any of them does.
	needed := false
	for i, t := range slices.Backward(store.Timelines) {
		gone := false
		if keepFor, ok := retentions[t]; ok {
			wanted := k.window(store, i, keepFor)
			within := window{min(wanted.cutoff, k.clock.nowIn(store.Timelines[i:i+1], k.wall(), keepFor)-keepFor.Milliseconds()), wanted.horizon}
			if t != own && olderThan(t, wanted.cutoff) && k.replaced(ctx, store, i, wanted) {
				gone = r.removeBefore(ctx, t, 1<<62) && !needed && r.removeAll(ctx, slices.Concat(t.Notes, t.Claims))
			} else if b := oldestWanted(t, within); b != nil && r.mayReplace(ctx, t, b) {
				r.removeBefore(ctx, t, b.To.Position)
			}
		}
		needed = needed || !gone && t.Head() != nil && t.Trunk == nil && !slices.Contains(buried, t)
	}
	return r.err
}

// buriedForOthers returns what the servers of other timelines keep as buried. A restore has settled those timelines, but it may have been a
// drill, and this server may be its copy. So they stay until the restore has replaced the other server for a whole retention.
func (k *keeper) buriedForOthers(ctx context.Context, store *archive.Store, retentions map[*archive.Timeline]time.Duration) (all []*archive.Timeline) {
	restored := int64(0) // the number of the last restore
	for _, t := range store.Timelines {
		if t.Reason == archive.Restored {
			restored = max(restored, t.ID.Number)
		}
	}
	for i, other := range store.Timelines {
		if other.ID.Number >= restored || other.Head() == nil || other.Noted(archive.Accepted) ||
			k.replaced(ctx, store, i, k.window(store, i, max(retentions[other], k.opts.KeepFor))) {
			continue
		}
		all = append(all, slices.DeleteFunc(store.Buried(other), func(t *archive.Timeline) bool { return t.ID.Number >= other.ID.Number })...)
	}
	return all
}

// replaced reports whether a newer timeline than the i-th has had its rank for the whole window, and has been usable for Options.KeepFor.
func (k *keeper) replaced(ctx context.Context, store *archive.Store, i int, wanted window) bool {
	newer := store.Timelines[:i]
	cutoff := k.clock.nowIn(newer, k.wall(), k.opts.KeepFor) - k.opts.KeepFor.Milliseconds()
	return slices.ContainsFunc(newer, func(t *archive.Timeline) bool {
		if t.Head() == nil || t.Spans[0].First.Time.UnixMilli() > cutoff || slices.ContainsFunc(t.Claims, wanted.has) {
			return false
		}
		good, _ := k.hasIntactBase(ctx, t.Head()) // the next round asks again
		return good
	})
}

func olderThan(t *archive.Timeline, cutoff int64) bool {
	young := func(o *archive.Object) bool { return o.Latest > cutoff }
	return !slices.ContainsFunc(t.Logs, young) && !slices.ContainsFunc(t.Claims, young) &&
		!slices.ContainsFunc(t.Bases, func(b *archive.Base) bool { return b.Latest > cutoff })
}

// oldestWanted returns the last base of a timeline before which everything is older than the cutoff, or nil.
func oldestWanted(t *archive.Timeline, wanted window) (base *archive.Base) {
	young := int64(1 << 62) // the position after which the first young object begins
	if i := slices.IndexFunc(t.Logs, wanted.has); i >= 0 {
		young = t.Logs[i].From.Position
	}
	for i := range t.Spans {
		for _, b := range t.Spans[i].Bases {
			if wanted.has(b.Parts[0]) || b.To.Position > young {
				return base
			}
			if b.Latest <= wanted.cutoff && t.Spans[i].Borders(b) {
				base = b
			}
		}
	}
	return base
}

// maxLocked is how many locked objects one task tries to remove in a round. Later objects are younger, so they are locked too.
const maxLocked = 4

// remover removes objects until a removal fails.
type remover struct {
	*Shipper
	locked int
	err    error
}

func (r *remover) done() bool { return r.err != nil || r.locked >= maxLocked }

// mayReplace reports whether a timeline has objects before a base of its spans, and that position has an intact base (rule SH15).
func (r *remover) mayReplace(ctx context.Context, t *archive.Timeline, b *archive.Base) (good bool) {
	earlier := t.Bases[0].To.Position < b.To.Position || len(t.Logs) > 0 && t.Logs[0].From.Position < b.To.Position
	if earlier && !r.done() {
		i := slices.IndexFunc(t.Spans, func(s archive.Span) bool { return slices.Contains(s.Bases, b) })
		good, r.err = r.intactAt(ctx, &t.Spans[i], b)
	}
	return good
}

// remove reports whether the object is gone.
func (r *remover) remove(ctx context.Context, o *archive.Object) bool {
	if r.done() {
		return false
	}
	r.checked.Delete(o.Name())
	err := r.opts.Place.RemoveObject(ctx, o.Name())
	if errors.Is(err, backup.ErrLocked) {
		r.locked++
	} else if err != nil {
		r.err = fmt.Errorf("remove an object: %w", err)
	}
	return err == nil
}

// removeAll removes objects in order, and stops at the first one that stays.
func (r *remover) removeAll(ctx context.Context, objects []*archive.Object) bool {
	return !slices.ContainsFunc(objects, func(o *archive.Object) bool { return !r.remove(ctx, o) })
}

// removeBase removes the last part first. That part is the youngest, so a lock on it leaves the base whole.
func (r *remover) removeBase(ctx context.Context, b *archive.Base) bool {
	for _, part := range slices.Backward(b.Parts) {
		if !r.remove(ctx, part) {
			return false
		}
	}
	return true
}

// removeBefore removes the bases before a position, and then the log up to there. A base that stays keeps the log after it.
func (r *remover) removeBefore(ctx context.Context, t *archive.Timeline, position int64) (all bool) {
	all = t.Omitted == 0 // a later listing shows the others
	for _, b := range t.Bases {
		if b.To.Position < position && !r.removeBase(ctx, b) {
			position, all = b.To.Position, false
		}
	}
	for _, o := range t.Logs {
		if o.To.Position <= position {
			all = r.remove(ctx, o) && all
		}
	}
	return all
}

package ship

import (
	"math"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
)

// clock tells the time for removals. A wall clock that jumps ahead must not remove the backup. So a jump counts only when it has lasted
// for a whole period, by the monotonic clock. With Options.KeepFor as the period, all that is older than the jump has then expired.
//
// An offset is the wall clock's time less the monotonic time since the first observation, in Unix milliseconds.
type clock struct {
	first, periodBegan time.Time
	// trusted is the lowest offset of the last period, and lowest is that of the present period.
	trusted, lowest int64
	// corrected is the first time in the backup that lay far ahead at the first observation. A clock that reaches it has booted in the
	// past, and was set since. That counts as a start, or a server that is never up for a whole period would remove nothing.
	corrected int64
}

// observe notes the wall clock's time. In the first period, the time that the backup proves stands in for it.
func (c *clock) observe(wall time.Time, store *archive.Store, period time.Duration) {
	if c.first.IsZero() || c.corrected != 0 && wall.UnixMilli() >= c.corrected {
		*c = clock{first: time.Now(), periodBegan: time.Now(), trusted: provenTime(store.Timelines, wall, period), lowest: wall.UnixMilli()}
		times := objectTimes(store.Timelines, math.MaxInt64)
		if i, _ := slices.BinarySearch(times, wall.Add(farAhead).UnixMilli()); i < len(times) {
			c.corrected = times[i]
		}
	}
	offset := wall.UnixMilli() - time.Since(c.first).Milliseconds()
	if c.lowest = min(c.lowest, offset); time.Since(c.periodBegan) >= period {
		c.trusted, c.lowest, c.periodBegan = c.lowest, offset, time.Now()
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

// provenTime returns the present for a server that has just started, in Unix milliseconds. The clock may have jumped before the start, and
// objects may have its time already. So the function goes back from the newest object until it has counted a period, and adds that period.
//
// A long stretch without an object is a pause or a jump. The newest one counts for nothing. Each older one counts for a little, so the
// backup of a store that rarely runs still expires.
func provenTime(timelines []*archive.Timeline, wall time.Time, period time.Duration) int64 {
	times := objectTimes(timelines, wall.UnixMilli())
	if len(times) == 0 {
		return wall.UnixMilli()
	}
	long := (baseAge(period) * 3 / 2).Milliseconds()
	at, left, pause := times[len(times)-1], period.Milliseconds(), int64(0)
	for _, earlier := range slices.Backward(times) {
		counted := at - earlier
		if counted > long {
			counted, pause = pause, min(long, period.Milliseconds()/pausesInPeriod)
		}
		if counted >= left {
			break
		}
		at, left = earlier, left-counted
	}
	return at - left + period.Milliseconds()
}

// pausesInPeriod is the least number of long stretches that add up to a period.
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

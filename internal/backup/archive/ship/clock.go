package ship

import (
	"math"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
)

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

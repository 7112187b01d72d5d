package condition

import "time"

// ReplacedFor is how long DataReplaced holds. Kinds repeats it for the manual.
const ReplacedFor = 24 * time.Hour

// RecentRepair reports whether DataReplaced still holds for a repair. A time far ahead does not count, because a clock that was
// set back would otherwise keep the warning for years.
func RecentRepair(at, now time.Time) bool { return now.Sub(at).Abs() < ReplacedFor }

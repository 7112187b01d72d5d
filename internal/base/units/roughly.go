package units

import (
	"fmt"
	"time"
)

// Roughly returns a duration in whole units of one kind, such as "3 hours".
func Roughly(d time.Duration) string {
	const day = 24 * time.Hour
	switch d = max(d, 0); {
	case d < 2*time.Minute:
		return Count(int64(d/time.Second), "second")
	case d < 2*time.Hour:
		return Count(int64(d/time.Minute), "minute")
	case d < 2*day:
		return Count(int64(d/time.Hour), "hour")
	}
	return fmt.Sprintf("%d days", int64(d/day))
}

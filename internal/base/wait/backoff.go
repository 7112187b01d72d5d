package wait

import "time"

// Backoff describes a pause that grows. It has no state: the caller counts the failures.
type Backoff struct {
	First time.Duration // the pause after one failure
	Max   time.Duration // the longest pause
}

// Pause returns how long to wait after the given number of failures in a row. Each doubles the pause. Without a failure it is 0.
func (b Backoff) Pause(failures int) time.Duration {
	if failures <= 0 {
		return 0
	}
	doublings := failures - 1
	if b.First > b.Max>>doublings { // doubling First instead could overflow
		return b.Max
	}
	return b.First << doublings
}

// waitedPart is the part of the time waited so far that PollPause returns.
const waitedPart = 8

// PollPause returns the pause of a caller that has polled for an event for the given time. It grows more slowly than Pause, so that
// the caller notices the event with a delay of an eighth of the whole wait.
func (b Backoff) PollPause(waited time.Duration) time.Duration {
	return min(max(waited/waitedPart, b.First), b.Max)
}

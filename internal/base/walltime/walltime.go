// Package walltime interprets stored readings of a wall clock that may have been wrong. A board without a battery begins each boot in
// 1970, or at the last time that it has saved, and its clock may be corrected later. Clocks also differ between servers.
//
// The package knows nothing of logs or backups, and reads no clock. All times are Unix milliseconds.
//
// # Invariants
//
//   - A reading of a clock that was never set says nothing about the date.
//   - A time stands for a place in a sequence of batches only if their times leave no doubt. Otherwise the caller gets the candidates.
//
// A Search is not safe for concurrent use.
package walltime

import (
	"math"
	"slices"
)

const (
	// skew is how far the times may fall back across the wanted time without counting as a jump. The first crossing then stands.
	skew = 1000
	// Slack is how far a clock may be ahead of another, or behind it, without counting as wrong.
	Slack = 60 * 1000
	// leap is the distance from which a time is ignored as wrong, if a closer crossing exists.
	leap = 24 * 60 * Slack
)

// Unset reports whether a time comes from a clock that began in 1970, and was not set since.
func Unset(t int64) bool { return 0 <= t && t < 10*365*leap }

// Undated reports whether t comes from an unset clock, and other does not. Their difference then means nothing.
func Undated(t, other int64) bool { return Unset(t) && !Unset(other) }

// Batch is the end of a batch. The zero value stands for the place before the first one.
type Batch struct{ Position, Revision, Time int64 }

// Crossing is a batch that is dated by the wanted time, and whose successor is not.
type Crossing struct {
	Batch
	// Last is set if the batch has no successor.
	Last bool
	next int64 // the time of the successor
	// The wanted moment lies between from and to. They differ from Batch if the clock was behind before it, or ahead after it.
	from, to Batch
	wrong    bool // the clock is known to have been off by more than a leap
}

// Far reports whether more than a day lies between the batch and its successor.
func (c Crossing) Far() bool { return c.next-c.Time > leap }

// Search finds the places at which a sequence of batches passes a time.
type Search struct {
	at, now int64
	last    Batch
	// trusted is the last batch up to the wanted time whose clock was not seen to be behind. reached is the highest such time.
	trusted Batch
	reached int64
	passed  bool // the last batch with a date is after the wanted time
	// high is the latest time since the last crossing. fallen is how far the times have fallen back from there.
	high, fallen int64
	found        []Crossing
}

// NewSearch begins a search for the time at. The second argument is the reader's present time.
func NewSearch(at, now int64) *Search { return &Search{at: at, now: now} }

// Add takes the next batch.
func (s *Search) Add(b Batch) {
	if Undated(b.Time, s.at) {
		s.last = b
		return
	}
	if b.Time > s.at {
		s.cross(Crossing{next: b.Time})
		if c := &s.found[len(s.found)-1]; c.next-b.Time > skew || s.future(c.next) {
			c.to = b
		}
	} else if s.reached = max(s.reached, b.Time); s.reached-b.Time <= Slack {
		s.trusted = b
	}
	s.last = b
	s.passed = b.Time > s.at
	s.high = max(s.high, b.Time)
	s.fallen = max(s.fallen, s.high-b.Time)
}

// End says that no other batch was written by the wanted time.
func (s *Search) End() { s.cross(Crossing{Last: true, next: s.at + 1}) }

// cross notes that the successor of the last batch is after the wanted time.
func (s *Search) cross(c Crossing) {
	if s.passed {
		return
	}
	c.Batch, c.from, c.to = s.last, s.trusted, s.last
	c.wrong = s.future(c.next) && c.next-s.at > leap || s.reached-c.Time > leap
	if len(s.found) == 0 || s.fallen > skew {
		s.found = append(s.found, c)
	}
	s.high, s.fallen = math.MinInt64, 0
}

// future reports whether t is still to come. If the wanted time is too, the reader's clock may be the wrong one.
func (s *Search) future(t int64) bool { return s.at < s.now+Slack && s.now+Slack < t }

// Crossings returns the likely crossings, in order.
func (s *Search) Crossings() []Crossing {
	likely := slices.DeleteFunc(slices.Clone(s.found), func(c Crossing) bool { return c.wrong })
	if slices.ContainsFunc(likely, func(c Crossing) bool { return !c.Far() }) {
		return likely
	}
	return s.found
}

// Doubt is the error for a time that may stand for any place between two batches.
type Doubt struct {
	Why      string
	From, To Batch
}

func (d *Doubt) Error() string { return d.Why }

// Judge returns nil if the first crossing is certain. Otherwise the caller gets the candidates, because a guess could restore the wrong
// moment. The list must not be empty.
func Judge(all []Crossing) *Doubt {
	c := all[0]
	d := &Doubt{From: c.from, To: all[len(all)-1].to}
	switch {
	case len(all) > 1:
		d.Why = "the server's clock was set back, and showed that time more than once"
	case c.from != c.Batch:
		d.Why = "the server's clock was behind or not set, so writes with an earlier date may have come after that time"
	case c.to != c.Batch:
		d.Why = "the server's clock may have been ahead, so writes with a later date may have come before that time"
	default:
		return nil
	}
	return d
}

package source

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/units"
)

// Moment names a point of a store's past, by a revision or a time. The zero Moment is the newest one.
type Moment = archive.Moment

// Point is a moment that a source has: a revision and its time.
type Point = archive.Point

// MomentForms says what ParseMoment takes.
const MomentForms = `a revision, a time (14:02, "yesterday 14:02", 2026-11-26T18:00:00Z), or how long ago (2h, 1d)`

// clockSkew is how far in the future a moment may be. The times that "keelson history" prints come from the server's clock.
const clockSkew = time.Minute

// ParseMoment parses a revision, a time, or a duration before now. A time without a zone is in the zone of now.
func ParseMoment(text string, now time.Time) (Moment, error) {
	text = strings.Join(strings.Fields(text), " ")
	if rev, err := strconv.ParseInt(text, 10, 64); err == nil && rev > 0 {
		return Moment{Revision: rev}, nil
	}
	if ago, ok := parseAgo(text); ok {
		return atTime(now.Add(-ago)), nil
	}
	t, err := parseTime(text, now)
	switch {
	case errors.Is(err, errNoTime):
		return Moment{}, fmt.Errorf("%q is not a moment: give %s", text, MomentForms)
	case err != nil:
		return Moment{}, err
	case time.UnixMilli(t.UnixMilli()).IsZero(): // a backup would take it for its newest moment
		return Moment{}, fmt.Errorf("%q is what programs print for a time that is not set: give %s", text, MomentForms)
	case t.After(now.Add(clockSkew)):
		const layout = time.DateTime + " MST"
		return Moment{}, fmt.Errorf("%s is in the future: it is %s now", t.In(now.Location()).Format(layout), now.Format(layout))
	}
	return atTime(t), nil
}

// parseAgo parses "2h", "2 hours ago" or "now".
func parseAgo(text string) (ago time.Duration, ok bool) {
	text = strings.Join(strings.Fields(text), " ")
	ago, err := units.ParseDuration(strings.TrimSuffix(text, " ago"))
	return ago, err == nil && ago > 0 || text == "now"
}

// IsAgo reports whether text is a duration, such as "2h" for two hours ago. A duration selects a different moment at each run.
func IsAgo(text string) bool {
	_, ok := parseAgo(text)
	return ok
}

// atTime cuts a time to the precision of the log.
func atTime(t time.Time) Moment { return Moment{Time: time.UnixMilli(t.UnixMilli())} }

// ParseMomentOrLatest is like ParseMoment, but also takes "latest": the newest moment of a source.
func ParseMomentOrLatest(text string, now time.Time) (Moment, error) {
	if IsLatest(text) {
		return Moment{}, nil
	}
	return ParseMoment(text, now)
}

// IsLatest reports whether text names the newest moment.
func IsLatest(text string) bool { return strings.EqualFold(strings.TrimSpace(text), "latest") }

// Continues reports whether a word belongs to the moment before it, as "hours" does after "2".
func Continues(moment, word string) bool {
	// parseTime takes any word for the abbreviation of a zone, and fails if that zone is not the local one.
	_, err := parseTime(moment+" "+word, time.Now())
	return err == nil || !errors.Is(err, errNoTime) && zoneSuffix.MatchString(word) || IsAgo(moment+" "+word)
}

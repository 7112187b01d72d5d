package source

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/base/human"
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
	ago, err := human.ParseDuration(strings.TrimSuffix(text, " ago"))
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

// errNoTime means that a text has none of the forms of a time.
var errNoTime = errors.New("not a time")

var (
	// timeParts splits a time into its day, its time of day and its zone. The first and the last may be empty.
	timeParts  = regexp.MustCompile(`(?i)^(?:(\d{4}-\d\d-\d\d|today|yesterday)[T ])?(\d\d?:\d\d[\d:.]*) ?(|Z|[+-][\d:]+|[A-Z][\w/+-]{2,})$`)
	dateAlone  = regexp.MustCompile(`^(\d{4}-\d\d-\d\d)( [A-Za-z/_]+)?$`)
	zoneSuffix = regexp.MustCompile(`^([A-Z]{3,5}|[+-]\d+)?$`)
)

// parseTime parses a time such as 14:02, "yesterday 14:02", "2026-12-26 14:02:30 UTC", one of RFC 3339, or @SECONDS.
// Without a zone, it is in the zone of now. Without a date, it is today.
//
// It refuses what it would have to guess: 01/02/2026, the abbreviation of a foreign zone, and a time that daylight saving skips or repeats.
func parseTime(text string, now time.Time) (time.Time, error) {
	if digits, ok := strings.CutPrefix(text, "@"); ok {
		seconds, err := strconv.ParseUint(digits, 10, 48)
		if err != nil {
			return time.Time{}, errNoTime
		}
		return time.Unix(int64(seconds), 0), nil
	}
	m := timeParts.FindStringSubmatch(dateAlone.ReplaceAllString(text, "$1 00:00$2"))
	if m == nil {
		return time.Time{}, errNoTime
	}
	place, abbreviation, err := parseZone(m[3], now.Location())
	if err != nil {
		return time.Time{}, err
	}
	day, err := parseDay(m[1], now.In(place))
	if err != nil {
		return time.Time{}, err
	}
	clock, err := parseAny(m[2], time.TimeOnly, "15:04")
	if err != nil {
		return time.Time{}, err
	}
	wall := time.Date(day.Year(), day.Month(), day.Day(), clock.Hour(), clock.Minute(), clock.Second(), clock.Nanosecond(), time.UTC)
	return inZone(wall, place, abbreviation)
}

func parseAny(text string, layouts ...string) (time.Time, error) {
	for _, layout := range layouts {
		if t, err := time.Parse(layout, text); err == nil {
			return t, nil
		}
	}
	return time.Time{}, errNoTime
}

// parseDay returns a time whose date is the one that text names.
func parseDay(text string, now time.Time) (time.Time, error) {
	switch strings.ToLower(text) {
	case "", "today":
		return now, nil
	case "yesterday":
		return time.Date(now.Year(), now.Month(), now.Day()-1, 0, 0, 0, 0, time.UTC), nil
	}
	return parseAny(text, time.DateOnly)
}

// parseZone parses the word after the time of day. For an abbreviation such as CET it returns the local zone, and inZone checks the two.
func parseZone(word string, local *time.Location) (place *time.Location, abbreviation string, err error) {
	if t, err := parseAny(word, "-07:00", "-0700", "-07"); err == nil {
		_, offset := t.Zone()
		return time.FixedZone("", offset), "", nil
	}
	switch name := strings.ToUpper(word); {
	case name == "Z", name == "UTC", name == "GMT":
		return time.UTC, "", nil
	case strings.Contains(name, "/"):
		place, err = time.LoadLocation(word)
		return place, "", err
	default:
		return local, name, nil
	}
}

// inZone returns the one moment at which the clocks of a place show the date and time of wall.
// Package time would pick any moment if there are two or none, and would take an unknown abbreviation for UTC.
func inZone(wall time.Time, place *time.Location, abbreviation string) (time.Time, error) {
	var found []time.Time
	for _, near := range []time.Duration{-24 * time.Hour, 24 * time.Hour} {
		_, offset := wall.Add(near).In(place).Zone()
		t := wall.Add(-time.Duration(offset) * time.Second).In(place)
		if name, actual := t.Zone(); actual == offset && (abbreviation == "" || strings.EqualFold(abbreviation, name)) {
			found = append(found, t)
		}
	}
	switch found = slices.CompactFunc(found, time.Time.Equal); {
	case len(found) == 1:
		return found[0], nil
	case len(found) == 2:
		return time.Time{}, fmt.Errorf("the clocks were set back, so this time occurred twice: give %s or %s", found[0].Format(time.RFC3339Nano), found[1].Format(time.RFC3339Nano))
	case abbreviation != "":
		return time.Time{}, fmt.Errorf("%s is not this machine's time zone at that time: give UTC, an offset such as +01:00, or a name such as Europe/Berlin", abbreviation)
	}
	return time.Time{}, errors.New("the clocks were set forward, so this time did not occur")
}

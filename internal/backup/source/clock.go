package source

import (
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// errNoTime means that a text has none of the forms of a time.
var errNoTime = errors.New("not a time")

var (
	// aroundClock splits a time into what is before the time of day, that time, and what follows it.
	aroundClock = regexp.MustCompile(`(?i)^(.*?)(?:T| at | |^)(\d\d?:\d\d(?::\d\d(?:[.,]\d+)?)?(?: ?[AP]M\b)?)(.*)$`)
	dateAlone   = regexp.MustCompile(`^(\d{4}-\d\d-\d\d)( [A-Za-z/_]+)?$`)
	zoneSuffix  = regexp.MustCompile(`^([A-Z]{3,5}|[+-]\d+)?$`)
	year        = regexp.MustCompile(`^\d{4}$`)
)

// parseTime parses a time as people and date(1) write it. Without a zone, it is in the zone of now. Without a date, it is today.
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
	m := aroundClock.FindStringSubmatch(dateAlone.ReplaceAllString(text, "$1 00:00$2"))
	if m == nil {
		return time.Time{}, errNoTime
	}
	date, zone := m[1], strings.Fields(m[3])
	if i := slices.IndexFunc(zone, year.MatchString); i >= 0 { // date(1) puts the year last
		date += " " + zone[i]
		zone = slices.Delete(zone, i, i+1)
	}
	place, abbreviation, err := parseZone(zone, now.Location())
	if err != nil {
		return time.Time{}, err
	}
	day, err := parseDay(strings.ReplaceAll(date, ",", ""), now.In(place))
	if err != nil {
		return time.Time{}, err
	}
	clock, err := parseAny(strings.ToUpper(strings.ReplaceAll(m[2], " ", "")), "15:04:05", "15:04", "3:04:05PM", "3:04PM")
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
	return parseAny(text, time.DateOnly, "2006/01/02", "Mon Jan 2 2006", "Mon 2 Jan 2006", "Jan 2 2006", "2 Jan 2006")
}

// parseZone parses the words after the time of day. For an abbreviation such as CET it returns the local zone, and inZone checks the two.
func parseZone(words []string, local *time.Location) (place *time.Location, abbreviation string, err error) {
	if len(words) == 0 {
		return local, "", nil
	}
	// An abbreviation may follow an offset, as in Go's "+0100 CET".
	if t, err := parseAny(words[0], "-07:00", "-0700", "-07"); err == nil && zoneSuffix.MatchString(strings.Join(words[1:], " ")) {
		_, offset := t.Zone()
		return time.FixedZone("", offset), "", nil
	}
	switch name := strings.ToUpper(words[0]); {
	case len(words) > 1:
		return nil, "", errNoTime
	case name == "Z", name == "UTC", name == "GMT":
		return time.UTC, "", nil
	case strings.Contains(name, "/"):
		place, err = time.LoadLocation(words[0])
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

package backup

import (
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/robfig/cron/v3"

	"github.com/keelson-io/keelson/internal/base/human"
)

// Schedule says when backups are due.
type Schedule struct {
	spec cron.Schedule
	zone *time.Location // nil for an @every schedule
}

// ParseSchedule parses a schedule in one of three forms:
//   - the five time fields of crontab(5), such as "30 2 * * *"
//   - @hourly, @daily, @weekly, @monthly or @yearly
//   - an interval, such as "@every 6h"
//
// Times are local, unless the text starts with CRON_TZ=Zone/Name or TZ=Zone/Name.
func ParseSchedule(text string) (Schedule, error) {
	zone := time.Local
	rest := text
	for _, prefix := range []string{"CRON_TZ=", "TZ="} {
		name, ok := strings.CutPrefix(text, prefix)
		if !ok {
			continue
		}
		name, spec, ok := strings.Cut(name, " ")
		if !ok {
			return Schedule{}, fmt.Errorf("schedule %q: nothing follows the time zone", text)
		}
		loaded, err := time.LoadLocation(name)
		if err != nil {
			return Schedule{}, fmt.Errorf("schedule %q: %w", text, err)
		}
		zone, rest = loaded, strings.TrimSpace(spec)
		break
	}
	if every, ok := strings.CutPrefix(rest, "@every "); ok {
		// Reject intervals below one second. Package cron would silently round them up to a second.
		switch d, err := human.ParseDuration(every); {
		case err == nil && d < time.Second:
			return Schedule{}, fmt.Errorf("schedule %q: the interval is less than a second", text)
		case err == nil:
			rest = "@every " + d.String() // package cron knows no days
		}
	}
	if strings.Contains(rest, "TZ=") {
		return Schedule{}, fmt.Errorf("schedule %q: more than one time zone", text)
	}
	spec, err := cron.ParseStandard(rest)
	if err != nil {
		return Schedule{}, fmt.Errorf("schedule %q: %w", text, err)
	}
	s := Schedule{spec: spec}
	if _, ok := spec.(*cron.SpecSchedule); ok {
		s.zone = zone
	}
	if s.Next(time.Now()).IsZero() {
		return Schedule{}, fmt.Errorf("schedule %q: %w", text, errNever)
	}
	return s, nil
}

var errNever = errors.New("no date matches it")

// Next returns the next due time after t. If daylight saving skips that time, the backup runs earlier: 2:30 becomes 1:30.
// If daylight saving repeats an hour, a backup may run twice.
func (s Schedule) Next(t time.Time) time.Time {
	if s.zone == nil {
		return s.spec.Next(t.Round(0))
	}
	t = t.Round(0).In(s.zone)
	next := s.spec.Next(t)
	// If daylight saving skips the time of a run, package cron omits the run.
	// To find such a run, evaluate the schedule again as if the local time were UTC, which has no daylight saving.
	wall := wallClock(t)
	for range 2 {
		if wall = s.spec.Next(wall); wall.IsZero() {
			break
		}
		local := time.Date(wall.Year(), wall.Month(), wall.Day(), wall.Hour(), wall.Minute(), wall.Second(), 0, s.zone)
		// If daylight saving skips this time, time.Date may return an earlier or a later time. Use the earlier one.
		if late := wallClock(local).Sub(wall); late > 0 {
			local = local.Add(-late)
		}
		if local.After(t) {
			if next.IsZero() || local.Before(next) {
				next = local
			}
			break
		}
	}
	return next
}

// wallClock returns the UTC time that has the same date and clock reading as t.
func wallClock(t time.Time) time.Time {
	return time.Date(t.Year(), t.Month(), t.Day(), t.Hour(), t.Minute(), t.Second(), t.Nanosecond(), time.UTC)
}

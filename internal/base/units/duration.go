package units

import (
	"math"
	"regexp"
	"strings"
	"time"
)

// term matches the first number of a duration, and its unit.
var term = regexp.MustCompile(`^(\d+(?:\.\d+)?) ?([a-zµ]+) ?`)

// ParseDuration is like time.ParseDuration, but also takes days of 24 hours, weeks, and units as words: 7d, 1d12h, "2 weeks".
// Its errors are those of time.ParseDuration.
func ParseDuration(text string) (time.Duration, error) {
	sum, err := time.ParseDuration(text)
	if err == nil {
		return sum, nil
	}
	rest, negative := strings.CutPrefix(text, "-")
	for {
		m := term.FindStringSubmatch(rest)
		if m == nil {
			return 0, err
		}
		unit, times := goUnit(m[2])
		d, invalid := time.ParseDuration(m[1] + unit)
		if invalid != nil || d > (math.MaxInt64-sum)/times {
			return 0, err
		}
		sum += d * times
		if rest = rest[len(m[0]):]; rest == "" {
			break
		}
	}
	if negative {
		return -sum, nil
	}
	return sum, nil
}

// goUnit returns a unit as a multiple of one that package time knows.
func goUnit(word string) (unit string, times time.Duration) {
	switch word {
	case "w", "week", "weeks":
		return "h", 7 * 24
	case "d", "day", "days":
		return "h", 24
	case "hr", "hrs", "hour", "hours":
		return "h", 1
	case "min", "mins", "minute", "minutes":
		return "m", 1
	case "sec", "secs", "second", "seconds":
		return "s", 1
	}
	return word, 1
}

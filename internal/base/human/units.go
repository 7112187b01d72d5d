package human

import (
	"errors"
	"flag"
	"fmt"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/dustin/go-humanize/english"
)

// This file reads and writes quantities as people spell them: 7d, 8GiB, "1 key".
//
// A text that Go's own parser accepts keeps its meaning. An ambiguous text, such as 1M for a duration or 1,5GB, is refused.

// Count returns n and a regular noun in the right number: "1 key", "2 entries".
func Count[T int | int64](n T, noun string) string {
	if n != 1 {
		noun = english.PluralWord(2, noun, "")
	}
	return fmt.Sprintf("%d %s", n, noun)
}

// Agree returns n and the words that agree with it: "1 key is", "2 keys are".
func Agree[T int | int64](n T, one, many string) string {
	if n == 1 {
		return "1 " + one
	}
	return fmt.Sprintf("%d %s", n, many)
}

// withUnit matches a size with a unit. It allows no comma, because package humanize reads 1,5GB as 15 GB.
var withUnit = regexp.MustCompile(`^(\d+ ?[bB]|\d+(\.\d+)? ?(?i:[kmgtp]i?b?))$`)

// ParseSize parses a number of bytes. MB and M are powers of 1000. MiB and Mi are powers of 1024.
func ParseSize(text string) (int64, error) {
	if n, err := strconv.ParseInt(text, 0, 64); err == nil {
		return n, nil
	}
	n, err := humanize.ParseBytes(text)
	if err != nil || n > math.MaxInt64 || !withUnit.MatchString(text) {
		return 0, fmt.Errorf("%q must be %s", text, sizeForm)
	}
	return int64(n), nil
}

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

const (
	durationForm = "a duration such as 90s, 12h or 7d"
	sizeForm     = "a number of bytes, or a size such as 512MB or 8GiB"
)

// errParse has the text of package flag's error, which etcd prints too.
var errParse = errors.New("parse error")

// DurationFlag returns a flag's value that stores into *p what ParseDuration reads.
func DurationFlag(p *time.Duration) flag.Getter { return (*duration)(p) }

type duration time.Duration

func (d *duration) Form() string   { return durationForm }
func (d *duration) Get() any       { return time.Duration(*d) }
func (d *duration) String() string { return time.Duration(*d).String() }

func (d *duration) Set(text string) error {
	parsed, err := ParseDuration(text)
	if *d = duration(parsed); err != nil {
		return errParse
	}
	return nil
}

// SizeFlag returns a flag's value that stores into *p what ParseSize reads.
func SizeFlag[T int64 | uint](p *T) flag.Getter { return size[T]{p} }

type size[T int64 | uint] struct{ p *T }

func (s size[T]) Form() string { return sizeForm }
func (s size[T]) Get() any     { return *s.p }

func (s size[T]) String() string {
	if s.p == nil {
		return ""
	}
	return fmt.Sprint(*s.p)
}

func (s size[T]) Set(text string) error {
	n, err := ParseSize(text)
	if err != nil || n < 0 && T(n) > 0 || int64(T(n)) != n {
		return errParse
	}
	*s.p = T(n)
	return nil
}

// ExplainFlagError adds the expected form to an error from setting the named flag. The text begins as before, because etcd's scripts may match it.
func ExplainFlagError(set *flag.FlagSet, name string, err error) error {
	fl := set.Lookup(name)
	if err == nil || fl == nil {
		return err
	}
	if form := formOf(fl.Value); form != "" {
		return fmt.Errorf("%w: --%s takes %s", err, name, form)
	}
	return err
}

// invalidValue matches package flag's error for a value. That error has no type, and does not wrap its cause.
var invalidValue = regexp.MustCompile(`^invalid (?:boolean )?value "(?:[^"\\]|\\.)*" for (?:flag )?-([^:]+): `)

// ParseFlags is like set.Parse, but explains an invalid value as Explain does.
func ParseFlags(set *flag.FlagSet, args []string) error {
	err := set.Parse(args)
	if m := invalidValue.FindStringSubmatch(fmt.Sprint(err)); m != nil {
		return ExplainFlagError(set, m[1], err)
	}
	return err
}

// formOf describes the texts that v accepts, or returns "". A value may describe itself with a method Form.
func formOf(v flag.Value) string {
	switch v := v.(type) {
	case interface{ Form() string }:
		return v.Form()
	case flag.Getter:
		switch v.Get().(type) {
		case bool:
			return "true or false"
		case int, int64:
			return "a whole number"
		case uint, uint32, uint64:
			return "a whole number that is not negative"
		case time.Duration:
			return "a duration such as 90s or 12h"
		}
	}
	return ""
}

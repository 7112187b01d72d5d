package units

import (
	"errors"
	"flag"
	"fmt"
	"regexp"
	"time"
)

const (
	durationForm = "a duration such as 90s, 12h or 7d"
	sizeForm     = "a number of bytes, or a size such as 512MB or 8GiB"
)

// errParse has the text of package flag's error, which etcd prints too.
var errParse = errors.New("parse error")

// Duration returns a flag's value that stores into *p what ParseDuration reads.
func Duration(p *time.Duration) flag.Getter { return (*duration)(p) }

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

// Size returns a flag's value that stores into *p what ParseSize reads.
func Size[T int64 | uint](p *T) flag.Getter { return size[T]{p} }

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

// Explain adds the expected form to an error from setting the named flag. The text begins as before, because etcd's scripts may match it.
func Explain(set *flag.FlagSet, name string, err error) error {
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

// Parse is like set.Parse, but explains an invalid value as Explain does.
func Parse(set *flag.FlagSet, args []string) error {
	err := set.Parse(args)
	if m := invalidValue.FindStringSubmatch(fmt.Sprint(err)); m != nil {
		return Explain(set, m[1], err)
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

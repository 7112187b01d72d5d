package units

import (
	"errors"
	"flag"
	"fmt"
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

func (s size[T]) Get() any { return *s.p }

func (s size[T]) String() string {
	if s.p == nil {
		return ""
	}
	return fmt.Sprint(*s.p)
}

func (s size[T]) Set(text string) error {
	n, err := ParseSize(text)
	if err != nil || n < 0 && T(n) > 0 {
		return errParse
	}
	*s.p = T(n)
	return nil
}

package top

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/dustin/go-humanize"
)

// Name is text that clients or servers chose, such as a key. It may hold any bytes. Show it only through String.
type Name string

// String returns the name. It quotes a name that is not plain, as Go does, so different names stay different.
func (n Name) String() string {
	if n.plain() {
		return string(n)
	}
	return strconv.Quote(string(n))
}

// MarshalText makes JSON show a name as a terminal does.
func (n Name) MarshalText() ([]byte, error) { return []byte(n.String()), nil }

// plain reports whether the name has only visible characters and spaces, and does not look quoted.
func (n Name) plain() bool {
	s := string(n)
	return utf8.ValidString(s) && !strings.HasPrefix(s, `"`) && !strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) })
}

// binary returns the name for a field that ends in _base64, or nil if the name is plain.
func (n Name) binary() []byte {
	if n.plain() {
		return nil
	}
	return []byte(n)
}

// formatBytes returns a size such as "1.5 MB".
func formatBytes[T int64 | float64](n T) string {
	if n < 0 {
		return "-" + formatBytes(-n)
	}
	return humanize.Bytes(uint64(math.Round(float64(n))))
}

// formatRate returns a number of events a second. Only small ones have a decimal.
func formatRate(r float64) string {
	switch {
	case r == 0 || math.Abs(r) >= 9.95:
		return fmt.Sprintf("%.0f", r)
	case math.Abs(r) < 0.05:
		return "~0"
	}
	return fmt.Sprintf("%.1f", r)
}

// formatSeconds returns a duration in one unit, such as "40 min".
func formatSeconds(s float64) string {
	switch {
	case s < 0.00995:
		return fmt.Sprintf("%.1f ms", max(s, 0)*1000)
	case s < 1:
		return fmt.Sprintf("%.0f ms", s*1000)
	case s < 100:
		return fmt.Sprintf("%.0f s", s)
	case s < 100*60:
		return fmt.Sprintf("%.0f min", s/60)
	case s < 48*3600:
		return fmt.Sprintf("%.0f h", s/3600)
	}
	return fmt.Sprintf("%.0f days", s/86400)
}

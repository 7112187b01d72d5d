package units

import (
	"fmt"
	"math"
	"regexp"
	"strconv"

	"github.com/dustin/go-humanize"
)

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

package flaggroup

import (
	"strconv"

	"github.com/keelson-io/keelson/internal/base/units"
)

// ParseLimitSize is like units.ParseSize, but a leading zero does not make a number octal.
func ParseLimitSize(text string) (int64, error) {
	if n, err := strconv.ParseInt(text, 10, 64); err == nil {
		return n, nil
	}
	return units.ParseSize(text)
}

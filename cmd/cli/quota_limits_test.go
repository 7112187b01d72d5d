package cli

import (
	"strconv"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/resolve"
)

// FuzzLimits checks that a quota's limit is never negative by an overflow, and that a plain number is decimal.
func FuzzLimits(f *testing.F) {
	for _, text := range []string{"010", "50k", "999999999999M", "1.5 GiB", "512KiB/s", "10MB / min"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		plain, notPlain := strconv.ParseInt(text, 10, 64)
		for i, parse := range []func(string) (int64, error){resolve.ParseLimitSize, parseKeyCount, parseRate} {
			if n, err := parse(text); err == nil && (n < 0 && !strings.Contains(text, "-") || notPlain == nil && n != plain) {
				t.Errorf("parser %d reads %q as %d", i, text, n)
			}
		}
	})
}

package human

import (
	"math"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"
)

// nearly reports whether got is want, except for rounding. An overflow is never that close.
func nearly(got int64, want, rounding float64) bool {
	return math.Abs(float64(got)-want) <= rounding+math.Abs(want)/1e12
}

// FuzzDuration compares ParseDuration with package time, and with a sum of floats where that refuses the text.
func FuzzDuration(f *testing.F) {
	for _, text := range []string{"1h30m", "7d", "-1.5d12h", "2 weeks", "1 day 3 mins 5µs", "15250w2d"} {
		f.Add(text)
	}
	terms := regexp.MustCompile(`([\d.]+) ?([^\d ]+)`)
	f.Fuzz(func(t *testing.T, text string) {
		got, err := ParseDuration(text)
		if want, refused := time.ParseDuration(text); refused == nil {
			if err != nil || got != want {
				t.Errorf("%q was read as %v with error %v, want %v", text, got, err, want)
			}
			return
		}
		if err != nil {
			return
		}
		var want, rounding float64
		for _, m := range terms.FindAllStringSubmatch(text, -1) {
			unit, err := time.ParseDuration("1" + m[2])
			if err != nil {
				unit = map[byte]time.Duration{'w': 7 * 24 * time.Hour, 'd': 24 * time.Hour, 'h': time.Hour, 'm': time.Minute, 's': time.Second}[m[2][0]]
			}
			n, _ := strconv.ParseFloat(m[1], 64)
			want, rounding = want+n*float64(unit), rounding+7*24
		}
		if text[0] == '-' {
			want = -want
		}
		if !nearly(int64(got), want, rounding) {
			t.Errorf("%q was read as %d, want %.0f", text, got, want)
		}
	})
}

// FuzzSize compares a size that has a unit with a product of floats.
func FuzzSize(f *testing.F) {
	for _, text := range []string{"1024", "0x10", "5 B", "400MB", "1.5 GiB", "2Gi", "8191.9PiB", "1,5GB"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		got, err := ParseSize(text)
		if _, notPlain := strconv.ParseInt(text, 0, 64); err != nil || notPlain == nil {
			return
		}
		unit := strings.ToLower(strings.TrimLeft(text, "0123456789. "))
		n, err := strconv.ParseFloat(strings.TrimSpace(text[:len(text)-len(unit)]), 64)
		base := map[bool]float64{false: 1000, true: 1024}[strings.Contains(unit, "i")]
		if want := n * math.Pow(base, float64(strings.IndexByte("bkmgtp", unit[0]))); err != nil || !nearly(got, want, 1) {
			t.Errorf("%q was read as %d, want %.0f", text, got, want)
		}
	})
}

package human

import (
	"testing"
	"time"
)

func TestParseDuration(t *testing.T) {
	const day = 24 * time.Hour
	for text, want := range map[string]time.Duration{
		"0": 0, "1.5h": 90 * time.Minute, "7d": 7 * day, "1d12h": 36 * time.Hour, "1.5d": 36 * time.Hour, "2w": 14 * day, "-1d1h": -25 * time.Hour,
		"30 days": 30 * day, "1 hour 5 min": 65 * time.Minute, "1d500ms": day + 500*time.Millisecond, "106751d": 106751 * day,
	} {
		if got, err := ParseDuration(text); err != nil || got != want {
			t.Errorf("%q: got %v and error %v, want %v", text, got, err, want)
		}
	}
	for _, text := range []string{"", "-", "30", "d", "1d12", "1M", "1mo", "1 month", "1y", "1,5d", "1d-1h", "7d\r", "106752d", "106751d24h"} {
		if got, err := ParseDuration(text); err == nil {
			t.Errorf("%q: got %v, want an error", text, got)
		}
	}
}

func TestParseSize(t *testing.T) {
	for text, want := range map[string]int64{
		"0": 0, "-1": -1, "0x10": 16, "9223372036854775807": 1<<63 - 1, "100B": 100,
		"8GiB": 8 << 30, "8Gi": 8 << 30, "8 gib": 8 << 30, "512MB": 512e6, "512M": 512e6, "1.5MiB": 3 << 19,
	} {
		if got, err := ParseSize(text); err != nil || got != want {
			t.Errorf("%q: got %d and error %v, want %d", text, got, err, want)
		}
	}
	for _, text := range []string{"", "GB", "1.5", "0.5B", "1,5GB", "1,000", "-1GB", "8e", "8GB\r", "8192PiB", "9223372036854775808"} {
		if got, err := ParseSize(text); err == nil {
			t.Errorf("%q: got %d, want an error", text, got)
		}
	}
}

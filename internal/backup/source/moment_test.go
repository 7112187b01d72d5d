package source

import (
	"strings"
	"testing"
	"time"
)

func TestMoment(t *testing.T) {
	now := time.Date(2026, 11, 26, 18, 0, 0, 0, time.UTC)
	for text, want := range map[string]Moment{
		"57":                        {Revision: 57},
		"2h":                        atTime(now.Add(-2 * time.Hour)),
		"2026-11-26T17:00:00Z":      atTime(now.Add(-time.Hour)),
		"2026-11-26T17:00:00.5Z":    atTime(now.Add(-time.Hour + 500*time.Millisecond)),
		"2026-11-26T19:00:00+02:00": atTime(now.Add(-time.Hour)),
		"2026-11-26 17:00":          atTime(time.Date(2026, 11, 26, 17, 0, 0, 0, time.UTC)),
		"2026-11-26":                atTime(time.Date(2026, 11, 26, 0, 0, 0, 0, time.UTC)),
	} {
		if got, err := ParseMoment(text, now); err != nil || got != want {
			t.Errorf("%s: %v, want %v: %v", text, got, want, err)
		}
	}
	for _, text := range []string{"", "0", "-5", "-2h", "yesterday", "2026-13-01"} {
		if got, err := ParseMoment(text, now); err == nil {
			t.Errorf("%q: got %v, want an error", text, got)
		}
	}
}

// TestTypedMoments parses at 15:00 on 26 December in Berlin, which is 14:00 UTC.
func TestTypedMoments(t *testing.T) {
	berlin, err := time.LoadLocation("Europe/Berlin")
	if err != nil {
		t.Fatal(err)
	}
	now := time.Date(2026, 12, 26, 15, 0, 0, 0, berlin)
	for want, texts := range map[string][]string{
		"2026-12-26T14:00:00.000Z": {"now"},
		"2026-12-26T14:00:20.000Z": {"15:00:20"}, // the server's clock may be a little ahead
		"2026-12-26T12:00:00.000Z": {"2h", "2h ago", "2 hours ago", "120 min ago", " 2h\r"},
		"2026-12-25T14:00:00.000Z": {"1d", "1 day ago"},
		"2026-12-25T13:02:00.000Z": {"yesterday 14:02", "Yesterday 14:02", "yesterday 13:02 UTC"},
		"2026-12-26T13:02:00.000Z": {
			"14:02", "today 14:02:00", "13:02 utc", "13:02Z", "2026-12-26T14:02", "2026-12-26 13:02 UTC", "2026-12-26T13:02Z",
			"2026-12-26 14:02:00 CET", "2026-12-26 08:02 America/New_York", "2026-12-26 14:02:00 +0100", "@1798290120",
			"2026-12-26 16:02:00 +03", "2026-12-26T18:32+05:30", "2026-12-26T13:02:00.000Z", "2026-12-26 13:02:00+00:00",
		},
		"2026-07-05T10:00:00.000Z": {"2026-07-05 12:00:00 CEST", "2026-07-05 12:00"},
		"2026-12-25T23:00:00.000Z": {"2026-12-26"},
		"2026-12-26T00:00:00.000Z": {"2026-12-26 UTC"},
		"2026-10-25T00:30:00.000Z": {"2026-10-25 02:30 CEST"},
		"2026-10-25T01:30:00.000Z": {"2026-10-25 02:30 CET"},
	} {
		for _, text := range texts {
			if got, err := ParseMoment(text, now); err != nil || formatTime(got.Time.UnixMilli()) != want {
				t.Errorf("%q: got %s and error %v, want %s", text, formatTime(got.Time.UnixMilli()), err, want)
			}
		}
	}
	for text, says := range map[string]string{
		"15:05":                        "in the future",
		"2027-01-01":                   "in the future",
		"2026-12-26T15:00:00Z":         "in the future",
		"2026-12-26 08:02:00 EST":      "EST is not this machine's time zone",
		"Sat Dec 26 14:02:00 CET 2026": "not a moment",
		"2:02 PM":                      "not a moment",
		"2026-07-05 12:00 CET":         "CET is not this machine's time zone",
		"12:00 UTC+2":                  "an offset such as +01:00",
		"2026-10-25 02:30":             "give 2026-10-25T02:30:00+02:00 or 2026-10-25T02:30:00+01:00",
		"2026-03-29 02:30":             "did not occur",
		"01/02/2026 14:02":             "not a moment",
		"2026-02-30 14:02":             "not a moment",
		"25:00":                        "not a moment",
		"14:02 +01:00 yesterday":       "not a moment",
		"2 ago":                        "not a moment",
		"1M":                           "not a moment",
	} {
		if got, err := ParseMoment(text, now); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%q: got %v and error %v, want %q", text, got, err, says)
		}
	}
}

// FuzzMoment checks that a moment is not in the future, and can be typed again as Keelson prints it.
func FuzzMoment(f *testing.F) {
	for _, text := range []string{
		"42", "now", "latest", "2 hours ago", "1d12h", "14:02", "yesterday 14:02 UTC", "2026-10-25 02:30", "2026-11-26T18:00:00.5Z", "@1700000000",
		"2026-11-26 18:00:00 CET", "2026-11-26 18:00:00 +0100", "2026-11-26 9:00 Europe/Berlin", "0001-01-01T00:00:00Z",
	} {
		f.Add(text)
	}
	now := time.Date(2026, 11, 27, 15, 0, 0, 0, time.FixedZone("CET", 3600))
	f.Fuzz(func(t *testing.T, text string) {
		m, err := ParseMomentOrLatest(text, now)
		if err != nil {
			return
		}
		if newest := m.Revision == 0 && m.Time.IsZero(); newest != IsLatest(text) || m.Revision < 0 || m.Time.After(now.Add(clockSkew)) {
			t.Fatalf("%q was read as %#v", text, m)
		}
		if ms := m.Time.UnixMilli(); m.Time.UTC().Year() > 1 && ms != 0 {
			if again, err := ParseMomentOrLatest(formatTime(ms), now); err != nil || !again.Time.Equal(m.Time) {
				t.Errorf("%q is printed as %s, which is read as %v with error %v", text, formatTime(ms), again, err)
			}
		}
	})
}

func formatTime(ms int64) string { return time.UnixMilli(ms).UTC().Format("2006-01-02T15:04:05.000Z") }

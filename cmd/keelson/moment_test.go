package main

import (
	"strings"
	"testing"
	"time"
	_ "time/tzdata"
)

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
		"2026-12-25T13:02:00.000Z": {"yesterday 14:02", "Yesterday at 14:02", "yesterday 13:02 UTC"},
		"2026-12-26T13:02:00.000Z": {
			"14:02", "today 14:02:00", "2:02pm", "13:02 utc", "13:02Z", "2026-12-26T14:02", "2026-12-26 13:02 UTC", "2026-12-26T13:02Z", "2026/12/26 14:02",
			"2026-12-26 14:02:00 CET", "2026-12-26 08:02 America/New_York", "2026-12-26 14:02:00 +0100 CET", "@1798290120",
			// The forms of date(1), in several locales and with -R, -Iminutes, -Ins and --rfc-3339.
			"Sat Dec 26 14:02:00 CET 2026", "Sat Dec 26 01:02:00 PM UTC 2026", "Sat 26 Dec 2026 02:02:00\u202fPM CET", "Sat 26 Dec 13:02:00 GMT 2026",
			"Sat Dec 26 16:02:00 +03 2026", "Sat, 26 Dec 2026 08:02:00 -0500", "2026-12-26T18:32+05:30", "2026-12-26T14:02:00,000000000+01:00", "2026-12-26 13:02:00+00:00",
		},
		"2026-07-05T10:00:00.000Z": {"Sun Jul  5 12:00:00 CEST 2026", "2026-07-05 12:00"},
		"2026-12-25T23:00:00.000Z": {"2026-12-26"},
		"2026-12-26T00:00:00.000Z": {"2026-12-26 UTC"},
		"2026-10-25T00:30:00.000Z": {"2026-10-25 02:30 CEST"},
		"2026-10-25T01:30:00.000Z": {"2026-10-25 02:30 CET"},
	} {
		for _, text := range texts {
			if got, err := parseMoment(text, now); err != nil || formatTime(got.GetUnixMs()) != want {
				t.Errorf("%q: got %s and error %v, want %s", text, formatTime(got.GetUnixMs()), err, want)
			}
		}
	}
	for text, says := range map[string]string{
		"15:05":                        "in the future",
		"2027-01-01":                   "in the future",
		"2026-12-26T15:00:00Z":         "in the future",
		"Sat Dec 26 08:02:00 EST 2026": "EST is not this machine's time zone",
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
		if got, err := parseMoment(text, now); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%q: got %v and error %v, want %q", text, got, err, says)
		}
	}
}

func TestMomentIsEchoed(t *testing.T) {
	endpoint := (&rewindServer{}).serve(t)
	got := run(t, nil, "rewind", "--prefix=/a/", "--to=2020-02-03 05:06 +01:00", endpoint)
	if got.code != 0 || !strings.HasPrefix(got.stderr, "--to is 2020-02-03T04:06:00.000Z") {
		t.Errorf("got %+v, want the time on stderr", got)
	}
	if got := run(t, nil, "rewind", "--prefix=/a/", "--to=309", endpoint); got.code != 0 || got.stderr != "" {
		t.Errorf("got %+v, want no echo of a revision", got)
	}
	for _, to := range []string{"2h ago", "1d", "now"} {
		if got := run(t, nil, "rewind", "--prefix=/a/", "--to", to, "--apply", endpoint); got.code != 2 || !strings.Contains(got.stderr, "not how long ago") {
			t.Errorf("--to %s --apply: got %+v, want a refusal", to, got)
		}
	}
}

package main

import (
	"encoding/json"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/encoding/protowire"
)

// FuzzShow checks that no stored value or key can send control characters to the terminal.
func FuzzShow(f *testing.F) {
	message := func(number protowire.Number, content string) string {
		return string(protowire.AppendString(protowire.AppendTag(nil, number, protowire.BytesType), content))
	}
	f.Add([]byte("k8s\x00" + message(1, message(1, "v1")+message(2, "Pod")) + message(2, message(1, message(1, "web")+message(3, "default")+"\x38\x05"))))
	f.Add([]byte(`{"kind":"Widget","spec":{"text":"a\u001b[2J\u202e","n":[1,2.5,null]}}`))
	f.Add([]byte("k8s:enc:aescbc:v1:key:\x00\xff"))
	f.Add([]byte("plain\ttext\n"))
	f.Fuzz(func(t *testing.T, value []byte) {
		if text := new(decoder).show(t.Context(), value); !printableText(text) || len(value) > 0 && !strings.HasSuffix(text, "\n") {
			t.Errorf("%q is shown as %q", value, text)
		}
		if name := printable(string(value)); !printableText(name) || strings.Contains(name, "\n") {
			t.Errorf("the key %q is shown as %q", value, name)
		}
		var line strings.Builder
		var back string
		if err := writeJSON(&line, string(value)); err != nil || !printableText(line.String()) ||
			json.Unmarshal([]byte(line.String()), &back) != nil || back != string([]rune(string(value))) {
			t.Errorf("%q is written as %q, with error %v", value, line.String(), err)
		}
	})
}

// FuzzMoment checks that a moment is not in the future, and can be typed again as Keelson prints it.
func FuzzMoment(f *testing.F) {
	for _, text := range []string{
		"42", "now", "latest", "2 hours ago", "1d12h", "14:02", "yesterday 2:02 PM", "2026-10-25 02:30", "2026-11-26T18:00:00.5Z", "@1700000000",
		"Thu Nov 26 18:00:00 CET 2026", "2026-11-26 18:00:00 +0100 CET", "26 Nov 2026 at 9:00 Europe/Berlin", "0001-01-01T00:00:00Z",
	} {
		f.Add(text)
	}
	now := time.Date(2026, 11, 27, 15, 0, 0, 0, time.FixedZone("CET", 3600))
	f.Fuzz(func(t *testing.T, text string) {
		m, err := parseBackupMoment(text, now)
		if err != nil {
			return
		}
		if newest := m.Revision == 0 && m.Time.IsZero(); newest != isLatest(text) || m.Revision < 0 || m.Time.After(now.Add(clockSkew)) {
			t.Fatalf("%q was read as %#v", text, m)
		}
		if ms := m.Time.UnixMilli(); m.Time.UTC().Year() > 1 && ms != 0 {
			if again, err := parseBackupMoment(formatTime(ms), now); err != nil || !again.Time.Equal(m.Time) {
				t.Errorf("%q is printed as %s, which is read as %v with error %v", text, formatTime(ms), again, err)
			}
		}
	})
}

// FuzzLimits checks that a quota's limit is never negative by an overflow, and that a plain number is decimal.
func FuzzLimits(f *testing.F) {
	for _, text := range []string{"010", "50k", "999999999999M", "1.5 GiB", "512KiB/s", "10MB / min"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		plain, notPlain := strconv.ParseInt(text, 10, 64)
		for i, parse := range []func(string) (int64, error){parseLimitSize, parseKeyCount, parseRate} {
			if n, err := parse(text); err == nil && (n < 0 && !strings.Contains(text, "-") || notPlain == nil && n != plain) {
				t.Errorf("parser %d reads %q as %d", i, text, n)
			}
		}
	})
}

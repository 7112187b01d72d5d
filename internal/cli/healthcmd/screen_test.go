package healthcmd

import (
	"strings"
	"testing"
)

// TestNamesStayExact moves each name across the end of a line.
func TestNamesStayExact(t *testing.T) {
	for _, name := range []string{`"a  b"`, `"a b "`, `"a\" b"`, "/mnt/a  b", "a\u00a0b", "a\u3000b"} {
		for words := range textWidth {
			var c conditionLine
			c.Text = strings.Repeat("x ", words) + "the key " + name + " is damaged"
			c.Remedy = c.Text
			got := screen{}.condition(c, "")
			if strings.Count(got, name) != 2 {
				t.Fatalf("the name %s has changed:\n%s", name, got)
			}
			for line := range strings.Lines(got) {
				if len([]rune(strings.TrimSpace(line))) > textWidth {
					t.Fatalf("a line is too long:\n%s", got)
				}
			}
		}
	}
}

func TestCommandsStandAlone(t *testing.T) {
	for remedy, want := range map[string]string{
		"use keelson reclaim": "Use keelson reclaim.",
		"Run keelson member accept --data-dir=/a.b on n1. Or run: keelson backup accept --x --to=y": "Run\n  keelson member accept --data-dir=/a.b\non n1. Or run:\n  keelson backup accept --x --to=y",
		`Run keelson restore '--from=/a. b on c'\''s'. Then start it`:                               "Run\n  keelson restore '--from=/a. b on c'\\''s'\nThen start it",
		"Run: keelson kine accept --endpoint sqlite://a":                                            "Run: keelson kine accept --endpoint sqlite://a",
	} {
		if got := strings.Join(remedyLines(remedy), "\n"); got != want {
			t.Errorf("got\n%s\nwant\n%s", got, want)
		}
	}
}

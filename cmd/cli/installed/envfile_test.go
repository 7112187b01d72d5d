package installed

import (
	"fmt"
	"maps"
	"strings"
	"testing"
)

var envFiles = map[string]variables{
	"":                                    {},
	"A=1\nA=2":                            {"A": "2"},
	" A = 1 2 \t\r\nB=\r\n":               {"A": "1 2", "B": ""},
	"#A=1\n;B=2\n  # C=3\nD=4 # no":       {"D": "4 # no"},
	"A=1 \\\n  2\nB=3":                    {"A": "1   2", "B": "3"},
	"A=1\\\r\nB=2":                        {"A": "1", "B": "2"}, // the backslash takes only the CR
	`A=\ a\\b\ `:                          {"A": ` a\b `},
	"A='1\n\\ \"' \nB=2":                  {"A": "1\n\\ \"", "B": "2"},
	`A="\"\\\$\n" 'b' c"d"`:               {"A": `"\$\nbc"d"`},
	"A=\"1\\\n2\n3\"":                     {"A": "12\n3"},
	"A=\"open\nB=2":                       {"A": "open\nB=2"},
	"export A=1\n1B=2\nword\n=3\nC=$D\nE": {"C": "$D"},
	"# a \\\n# b\nA=1":                    {"A": "1"},
	"# caf\xe9\nA=1":                      {"A": "1"},
}

func TestParseEnvFile(t *testing.T) {
	for text, want := range envFiles {
		if got, err := parseEnvFile(text); err != nil || !maps.Equal(got, want) {
			t.Errorf("%q: got %q, %v, want %q", text, got, err, want)
		}
	}
	for text, want := range map[string]string{"A\x00=\x001": "NUL", "A=caf\xe9": "UTF-8", "#A=1 \\\nB=2": "backslash"} {
		if _, err := parseEnvFile(text); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want an error about %s", text, err, want)
		}
	}
}

// What was read can be written in quotes and read again.
func FuzzEnvFile(f *testing.F) {
	for text := range envFiles {
		f.Add(text)
	}
	quote := strings.NewReplacer(`\`, `\\`, `"`, `\"`)
	f.Fuzz(func(t *testing.T, text string) {
		splitQuoted(text)
		_, _ = unit{"ExecStart": {text}}.arguments()
		env, err := parseEnvFile(text)
		if err != nil {
			return
		}
		var file strings.Builder
		for name, value := range env {
			fmt.Fprintf(&file, "%s=\"%s\"\n", name, quote.Replace(value))
			entry := name + "=" + value
			if got := splitQuoted(`"` + quote.Replace(entry) + `"`); len(got) != 1 || got[0] != entry {
				t.Errorf("the entry %q became %q", entry, got)
			}
		}
		if again, err := parseEnvFile(file.String()); err != nil || !maps.Equal(again, env) {
			t.Errorf("%q became %q, %v", env, again, err)
		}
	})
}

package cli

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
)

// TestNamesStayExact moves each name across the end of a line.
func TestNamesStayExact(t *testing.T) {
	for _, name := range []string{`"a  b"`, `"a b "`, `"a\" b"`, "/mnt/a  b", "a\u00a0b", "a\u3000b"} {
		for words := range textWidth {
			var c condition.Condition
			c.Text = strings.Repeat("x ", words) + "the key " + name + " is damaged"
			c.Plan = remedy.Do(remedy.Run(c.Text))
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

package datacmd

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
)

// TestLineDiff checks that applying the diff to the old text yields the new text. It repeats the check with patch(1), if installed.
func TestLineDiff(t *testing.T) {
	patch, err := exec.LookPath("patch")
	hasPatch := err == nil
	r := rand.New(rand.NewPCG(1, 2))
	for range 60 {
		text := func(lines []string) string { return strings.Join(append(lines, ""), "\n") }
		var a, b []string
		for i := range r.IntN(60) {
			line := fmt.Sprint("line ", i%7)
			if r.IntN(8) > 0 {
				a = append(a, line)
			}
			if r.IntN(8) > 0 {
				b = append(b, line)
			}
		}
		before, after := text(a), text(b)
		difference := lineDiff(before, after)
		if (difference == "") != (before == after) {
			t.Errorf("%q and %q differ by %q", before, after, difference)
		}
		if got := applyDiff(t, before, difference); got != after {
			t.Errorf("%q with\n%s\nis %q, want %q", before, difference, got, after)
		}
		if !hasPatch || difference == "" || before == "\n" || after == "\n" {
			continue
		}
		file := filepath.Join(t.TempDir(), "file")
		if err := os.WriteFile(file, []byte(before), 0o600); err != nil {
			t.Fatal(err)
		}
		cmd := exec.Command(patch, "--silent", file)
		cmd.Stdin = strings.NewReader("--- a\n+++ b\n" + difference)
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("patch: %v\n%s\n%s", err, out, difference)
		}
		if got, err := os.ReadFile(file); err != nil || string(got) != after {
			t.Errorf("patch makes %q, want %q: %v", got, after, err)
		}
	}
	if got := lineDiff("", "a\n"); got != "@@ -0,0 +1,1 @@\n+a\n" {
		t.Errorf("diff of a new text: got %q", got)
	}
}

// applyDiff applies a unified diff to a text and returns the result.
func applyDiff(t *testing.T, before, difference string) string {
	t.Helper()
	var out []string
	rest, at := lines(before), 1
	for _, l := range lines(difference) {
		var from, n int
		if strings.HasPrefix(l, "@@ ") {
			if k, _ := fmt.Sscanf(l, "@@ -%d,%d ", &from, &n); k < 2 {
				n = 1
			}
			if n == 0 {
				from++
			}
			for ; at < from; at++ {
				out, rest = append(out, rest[0]), rest[1:]
			}
			continue
		}
		if l[0] != '+' {
			if len(rest) == 0 || rest[0] != l[1:] {
				t.Errorf("diff line %q does not match the remaining text %q", l, rest)
				return ""
			}
			rest, at = rest[1:], at+1
		}
		if l[0] != '-' {
			out = append(out, l[1:])
		}
	}
	return strings.Join(append(append(out, rest...), ""), "\n")
}

func lines(text string) []string {
	if text == "" {
		return nil
	}
	return strings.Split(strings.TrimSuffix(text, "\n"), "\n")
}

package operator

import (
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/server/remedy"
)

// parsed has the shapes of the commands that Parses has tried.
var parsed sync.Map

// openChoice matches a flag whose value is left to the operator, as in --quota=SIZE.
var openChoice = regexp.MustCompile(`^(--[a-z0-9-]+)=[A-Z_]+$`)

// Parses fails the test unless the binary knows the command and the flags of each step, in all ways of a plan. It runs nothing but --help.
func Parses(tb testing.TB, binary string, plan remedy.Plan) {
	tb.Helper()
	for _, step := range plan.Steps() {
		start := slices.Index(step.Words, "keelson") // kubectl exec may come before it
		if start < 0 || step.Words[0] == "systemctl" || step.Words[0] == "journalctl" {
			continue
		}
		var shape, args, open []string
		for _, word := range step.Words[start+1:] {
			name, _, _ := strings.Cut(word, "=")
			if shape = append(shape, name); openChoice.MatchString(word) {
				open = append(open, name)
			} else {
				args = append(args, word)
			}
		}
		if _, tried := parsed.LoadOrStore(strings.Join(shape, " "), nil); tried {
			continue
		}
		if out, err := exec.Command(binary, append(args, "--help")...).CombinedOutput(); err != nil {
			tb.Errorf("the command of a plan does not parse: %s: %v\n%s", step.Words, err, out)
		}
		for _, name := range open { // the word in capitals need not be a valid value
			if out, _ := exec.Command(binary, append(args, name+"=0", "--help")...).CombinedOutput(); strings.Contains(string(out), "there is no flag") {
				tb.Errorf("the command of a plan does not parse: %s\n%s", step.Words, out)
			}
		}
	}
}

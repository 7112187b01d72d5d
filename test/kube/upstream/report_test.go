package upstream

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"reflect"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kube/storage"
)

// A result is the outcome of one top-level test of upstream. The result without a name stands for the package itself.
type result struct {
	name       string
	usedServer bool
	panicked   bool
	failure    string // empty if the test passed
}

// counts reports whether the result says anything about the server. Many of upstream's tests start none, and some of those rely on
// sleeps of a few milliseconds, so they fail on a busy machine. A panic always counts, because it keeps the later tests from running.
func (r result) counts() bool { return r.usedServer || r.panicked }

// readResults returns the results in the output of `go test -json`, in the order in which the tests ended.
func readResults(stdout []byte) ([]result, error) {
	var results []result
	running := map[string]result{} // by top-level test
	output := map[string]string{}  // by test and subtest
	for decoder := json.NewDecoder(bytes.NewReader(stdout)); ; {
		var event struct{ Action, Test, Output string }
		if err := decoder.Decode(&event); errors.Is(err, io.EOF) {
			return results, nil
		} else if err != nil {
			return nil, err
		}
		top, _, _ := strings.Cut(event.Test, "/")
		r := running[top]
		r.name = top
		switch event.Action {
		case "output", "build-output":
			output[event.Test] += event.Output
			r.usedServer = r.usedServer || strings.Contains(event.Output, storage.Starting)
			if strings.HasPrefix(event.Output, "panic: ") || strings.HasPrefix(event.Output, "fatal error: ") {
				running[""] = result{panicked: true} // a test may never end after a panic, but its package does
				output[""] += event.Output
				r.panicked = true
			}
		case "fail", "skip":
			// Upstream may skip subtests, but a skipped top-level test is a failure.
			if event.Action == "fail" || event.Test == top {
				r.failure += fmt.Sprintf("%s %s\n%s\n", event.Action, event.Test, tail(output[event.Test], 100))
			}
		}
		running[top] = r
		if event.Test == top && (event.Action == "pass" || event.Action == "fail" || event.Action == "skip") {
			results = append(results, r)
		}
	}
}

func tail(text string, lines int) string {
	all := strings.Split(strings.TrimRight(text, "\n"), "\n")
	return strings.Join(all[max(0, len(all)-lines):], "\n")
}

func TestReadResults(t *testing.T) {
	var stdout bytes.Buffer
	for _, e := range [][3]string{
		{"output", "TestPasses", "    x_test.go:1: " + storage.Starting + "\n"},
		{"output", "TestFails/one", "    x_test.go:2: " + storage.Starting + "\n"},
		{"output", "TestSleeps", "too late\n"},
		{"fail", "TestSleeps"},
		{"pass", "TestPasses"},
		{"pass", "TestFails/one"},
		{"fail", "TestFails/two"},
		{"fail", "TestFails"},
		{"skip", "TestSkips/one"},
		{"pass", "TestSkips"},
		{"output", "TestPanics", "panic: nil map\n"},
		{"fail", ""},
	} {
		if err := json.NewEncoder(&stdout).Encode(map[string]string{"Action": e[0], "Test": e[1], "Output": e[2]}); err != nil {
			t.Fatal(err)
		}
	}
	results, err := readResults(stdout.Bytes())
	if err != nil {
		t.Fatal(err)
	}
	type verdict struct{ counts, failed bool }
	got := map[string]verdict{}
	for _, r := range results {
		got[r.name] = verdict{r.counts(), r.failure != ""}
	}
	want := map[string]verdict{
		"TestPasses": {counts: true},
		"TestFails":  {counts: true, failed: true},
		"TestSleeps": {failed: true},
		"TestSkips":  {},
		"":           {counts: true, failed: true},
	}
	if !reflect.DeepEqual(got, want) {
		t.Errorf("the verdicts are %+v, want %+v", got, want)
	}
}

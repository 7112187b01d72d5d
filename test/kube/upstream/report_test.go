package upstream

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kube/storage"
)

// A result is the outcome of one top-level test of upstream.
type result struct {
	name       string
	usedServer bool
	skipped    bool
	failure    string // empty if the test passed
}

// readResults reads the output of `go test -json` for one package. It returns the results in the order in which the tests ended.
// It returns an error too, unless the package passed, or the test binary ran all its tests and some of them failed.
func readResults(stdout []byte) ([]result, error) {
	var results []result
	running := map[string]result{} // by top-level test
	output := map[string]string{}  // by test and subtest
	var all strings.Builder
	var failed, finished bool
	for decoder := json.NewDecoder(bytes.NewReader(stdout)); ; {
		var event struct{ Action, Test, Output string }
		if err := decoder.Decode(&event); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			return nil, err
		}
		output[event.Test] += event.Output
		all.WriteString(event.Output)
		if event.Test == "" {
			// The binary prints a line with only "FAIL" after its last test, but not if it panics or is killed.
			finished = finished || event.Action == "pass" || event.Action == "skip" || failed && event.Output == "FAIL\n"
			continue
		}
		top, _, _ := strings.Cut(event.Test, "/")
		r := running[top]
		r.name, r.usedServer = top, r.usedServer || strings.Contains(event.Output, storage.Starting)
		// Upstream may skip subtests, but a skipped top-level test is a failure.
		if event.Action == "fail" || event.Action == "skip" && event.Test == top {
			r.failure += fmt.Sprintf("%s %s\n%s\n", event.Action, event.Test, tail(output[event.Test], 100))
		}
		r.skipped = event.Action == "skip" && event.Test == top
		failed = failed || event.Action == "fail"
		running[top] = r
		if event.Test == top && (event.Action == "pass" || event.Action == "fail" || event.Action == "skip") {
			results = append(results, r)
		}
	}
	if !finished {
		return results, fmt.Errorf("the tests did not run to their end:\n%s", tail(all.String(), 100))
	}
	return results, nil
}

func tail(text string, lines int) string {
	all := strings.Split(strings.TrimRight(text, "\n"), "\n")
	return strings.Join(all[max(0, len(all)-lines):], "\n")
}

func TestReadResults(t *testing.T) {
	type event [3]string // the action, the test and the output
	tests := []event{
		{"output", "TestPasses", "    x_test.go:1: " + storage.Starting + "\n"},
		{"output", "TestFails/one", "    x_test.go:2: " + storage.Starting + "\n"},
		{"fail", "TestSleeps"},
		{"pass", "TestPasses"},
		{"pass", "TestFails/one"},
		{"fail", "TestFails/two"},
		{"fail", "TestFails"},
		{"skip", "TestSkips/one"},
		{"pass", "TestSkips"},
		{"skip", "TestSkipsAll"},
	}
	read := func(events ...event) ([]result, error) {
		var stdout bytes.Buffer
		for _, e := range events {
			if err := json.NewEncoder(&stdout).Encode(map[string]string{"Action": e[0], "Test": e[1], "Output": e[2]}); err != nil {
				t.Fatal(err)
			}
		}
		return readResults(stdout.Bytes())
	}

	results, err := read(append(tests, event{"output", "", "FAIL\n"}, event{"fail"})...)
	type verdict struct{ usedServer, skipped, failed bool }
	got := map[string]verdict{}
	for _, r := range results {
		got[r.name] = verdict{r.usedServer, r.skipped, r.failure != ""}
	}
	want := map[string]verdict{
		"TestPasses":   {usedServer: true},
		"TestFails":    {usedServer: true, failed: true},
		"TestSleeps":   {failed: true},
		"TestSkips":    {},
		"TestSkipsAll": {skipped: true, failed: true},
	}
	if err != nil || !maps.Equal(got, want) {
		t.Errorf("the verdicts are %+v with the error %v, want %+v", got, err, want)
	}

	for name, events := range map[string][]event{
		"killed":         append(tests, event{"output", "", "FAIL\tcacher\t1.0s\n"}, event{"fail"}),
		"does not build": {{"output", "", "FAIL\tcacher [build failed]\n"}, {"fail"}},
		"no output":      nil,
	} {
		if _, err := read(events...); err == nil {
			t.Errorf("%s: no error", name)
		}
	}
}

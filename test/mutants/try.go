package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	// A mutant that makes its tests take slowdown times as long, and patience on top, counts as killed. So does one that takes more memory.
	slowdown  = 10
	patience  = 10 * time.Second
	memoryKiB = 4 << 20
	// firstGroup is the time of the tests that a mutant meets first. Each later group is four times as long.
	firstGroup = 100 * time.Millisecond
)

// survivor is a mutant that no test has killed.
type survivor struct {
	*mutant
	how string
}

// test is a top-level test, as it runs without a mutant.
type test struct {
	name    string
	took    time.Duration
	reaches []int // the numbers of mutants
}

// trial is one package's test binary.
type trial struct{ dir, work string }

func (t trial) binary() string { return filepath.Join(t.work, "test") }

func goCommand(ctx context.Context, args ...string) (string, error) {
	var stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, cmp.Or(os.Getenv("GO"), "go"), args...)
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("go %s: %w\n%s%s", args[0], err, out, &stderr)
	}
	return string(out), nil
}

// try runs the tests of the package in a directory with each mutant.
func try(ctx context.Context, dir string, mutants []*mutant) ([]survivor, error) {
	work, err := os.MkdirTemp("", "mutants")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(work)
	t := trial{dir, work}
	if err := t.build(ctx, mutants); err != nil {
		return nil, err
	}
	tests, err := t.trace(ctx)
	if err != nil {
		return nil, err
	}
	outcomes := make([]survivor, len(mutants))
	var running errgroup.Group
	running.SetLimit(*workers)
	for i, m := range mutants {
		running.Go(func() error {
			reaching := slices.DeleteFunc(slices.Clone(tests), func(t test) bool { return !slices.Contains(t.reaches, i+1) })
			if len(reaching) == 0 {
				outcomes[i] = survivor{m, "not reached"}
			} else if t.survives(ctx, i+1, reaching) {
				outcomes[i] = survivor{m, "not noticed"}
			}
			return ctx.Err() // an interrupted test has killed nothing
		})
	}
	err = running.Wait()
	return slices.DeleteFunc(outcomes, func(s survivor) bool { return s.mutant == nil }), err
}

// build compiles the tests. An overlay has the changed files, so the source stays as it is.
func (t trial) build(ctx context.Context, mutants []*mutant) error {
	name, err := goCommand(ctx, "list", "-tags", *tags, "-f", "{{.Name}}", "./"+t.dir)
	if err != nil {
		return err
	}
	texts := map[string]string{filepath.Join(t.dir, "mutant_switches.go"): fmt.Sprintf(switchFile, strings.TrimSpace(name), len(mutants))}
	for _, m := range mutants {
		if texts[m.file] == "" {
			source, err := os.ReadFile(m.file)
			if err != nil {
				return err
			}
			texts[m.file] = withSwitches(m.file, string(source), mutants)
		}
	}
	replace := map[string]string{}
	for path, text := range texts {
		replace[path] = filepath.Join(t.work, filepath.Base(path))
		if err := os.WriteFile(replace[path], []byte(text), 0o600); err != nil {
			return err
		}
	}
	overlay := filepath.Join(t.work, "overlay.json")
	text, err := json.Marshal(map[string]any{"Replace": replace})
	if err = cmp.Or(err, os.WriteFile(overlay, text, 0o600)); err == nil {
		_, err = goCommand(ctx, "test", "-c", "-vet=off", "-ldflags=-s", "-tags", *tags, "-overlay", overlay, "-o", t.binary(), "./"+t.dir)
	}
	return err
}

// run runs the test binary in its package's directory. Its temporary files go away with the trial, even if it is killed.
func (t trial) run(ctx context.Context, variable string, args ...string) ([]byte, error) {
	limited := []string{"-c", fmt.Sprintf(`ulimit -d %d && exec "$0" "$@"`, memoryKiB), t.binary(), "-test.short"}
	cmd := exec.CommandContext(ctx, "sh", append(limited, args...)...)
	cmd.Dir, cmd.Env, cmd.WaitDelay = t.dir, append(os.Environ(), variable, "TMPDIR="+t.work, "TEST_QUICK="), time.Second
	return cmd.CombinedOutput()
}

// trace runs each test once. It returns them with the quickest first.
func (t trial) trace(ctx context.Context) ([]test, error) {
	list, err := t.run(ctx, mutantVariable+"=", "-test.list=^(Test|Fuzz|Example)")
	if err != nil {
		return nil, fmt.Errorf("list the tests: %w\n%s", err, list)
	}
	names := strings.Fields(string(list))
	tests := make([]test, len(names))
	var running errgroup.Group
	running.SetLimit(*workers)
	for i, name := range names {
		running.Go(func() error {
			file, began := filepath.Join(t.work, name+".trace"), time.Now()
			if err := os.WriteFile(file, nil, 0o600); err != nil {
				return err
			}
			if out, err := t.run(ctx, traceVariable+"="+file, "-test.run=^"+name+"$"); err != nil {
				return fmt.Errorf("%s fails without a mutant: %w\n%s", name, err, out)
			}
			tests[i] = test{name: name, took: time.Since(began)}
			numbers, err := os.ReadFile(file)
			for field := range strings.FieldsSeq(string(numbers)) {
				number, _ := strconv.Atoi(field) // switchFile has written it
				tests[i].reaches = append(tests[i].reaches, number)
			}
			return err
		})
	}
	err = running.Wait()
	slices.SortFunc(tests, func(a, b test) int { return cmp.Compare(a.took, b.took) })
	return tests, err
}

// survives reports whether all tests pass with a mutant.
func (t trial) survives(ctx context.Context, number int, tests []test) bool {
	for length := firstGroup; len(tests) > 0; length *= 4 {
		var names []string
		var took time.Duration
		for ; len(tests) > 0 && (names == nil || took+tests[0].took <= length); tests = tests[1:] {
			names, took = append(names, tests[0].name), took+tests[0].took
		}
		limited, cancel := context.WithTimeout(ctx, patience+slowdown*took)
		_, err := t.run(limited, fmt.Sprint(mutantVariable, "=", number), "-test.failfast", "-test.run=^("+strings.Join(names, "|")+")$")
		if cancel(); err != nil {
			return false
		}
	}
	return true
}

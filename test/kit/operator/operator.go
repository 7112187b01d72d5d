// Package operator carries out the plans that the product gives, as a person would who knows nothing else.
//
// A test brings about a condition, reads the plan, and calls Follow. It supplies only hands: the ability to start a server, to run a
// command, or to repair what it has broken. A hand gets the step, and must act on the step's machine and target, not on what the test
// knows to be right.
package operator

import (
	"flag"
	"strings"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/server/remedy"
)

// Hand does a step on one machine. The machine is "" for a step that can be done anywhere, and may be remedy.AllServers.
type Hand func(step remedy.Step, machine string)

// Hands has what the operator of a test can do. The hand for remedy.ActionQuote finds the cause out, and repairs it.
type Hands map[remedy.Action]Hand

// Only returns a hand that calls do, if the step has the given target. Any other target fails the test.
func Only(tb testing.TB, target string, do func()) Hand {
	return func(step remedy.Step, _ string) {
		if step.Target != target {
			tb.Fatalf("the plan says %q, but the fault is at %s", remedy.Do(step), target)
		}
		do()
	}
}

type cure struct{ test, condition string }

var cured sync.Map

// Follow does the steps of one way of a condition's plan. Afterwards the test must check that the store is well, and that it has
// lost nothing unless the way says so.
func Follow[Name ~string](tb testing.TB, condition Name, way remedy.Way, hands Hands) {
	tb.Helper()
	if len(way.Steps) == 0 {
		tb.Fatalf("%s has no plan", condition)
	}
	tb.Logf("%s: %v", condition, remedy.Plan{way})
	for _, step := range way.Steps {
		hand := hands[step.Action]
		if hand == nil && step.Action == remedy.ActionWait {
			continue
		}
		if hand == nil {
			tb.Fatalf("%s: the operator cannot do the step %q (%s)", condition, remedy.Do(step), step.Action)
		}
		if len(step.Machines) == 0 {
			hand(step, "")
		}
		for _, machine := range step.Machines {
			hand(step, machine)
		}
	}
	test, _, _ := strings.Cut(tb.Name(), "/")
	cured.Store(cure{test, string(condition)}, nil)
}

// Demand fails a test at its end, unless it or one of its subtests has followed the plan of each condition. test/conditions finds the
// calls in the source. So call it with string literals, as the first statement of a top-level test, or right after slow.Test.
// It demands nothing if go test -run selects single subtests.
func Demand(tb testing.TB, conditions ...string) {
	if strings.Contains(flag.Lookup("test.run").Value.String(), "/") {
		return
	}
	tb.Cleanup(func() {
		for _, c := range conditions {
			if _, ok := cured.LoadAndDelete(cure{tb.Name(), c}); !ok && !tb.Failed() {
				tb.Errorf("the plan of the condition %s was not followed", c)
			}
		}
	})
}

// Package sighting proves that a test has seen a server report a condition.
//
// test/conditions brings about each condition. A condition that needs another rig has its test elsewhere. That test calls Demand, and
// its fixture calls Record. test/conditions finds the calls of Demand in the source.
package sighting

import (
	"flag"
	"strings"
	"sync"
	"testing"
)

type sighting struct{ test, condition string }

var seen sync.Map

// Demand fails a test at its end, unless it or one of its subtests has recorded each condition. Call it with string literals, as
// the first statement of a top-level test, or right after slow.Test. It demands nothing if go test -run selects single subtests.
func Demand(tb testing.TB, conditions ...string) {
	if strings.Contains(flag.Lookup("test.run").Value.String(), "/") {
		return
	}
	tb.Cleanup(func() {
		for _, c := range conditions {
			if _, ok := seen.LoadAndDelete(sighting{tb.Name(), c}); !ok && !tb.Failed() {
				tb.Errorf("no server has reported the condition %s", c)
			}
		}
	})
}

// Record notes that a server has reported a condition to the test.
func Record[Name ~string](tb testing.TB, condition Name) {
	test, _, _ := strings.Cut(tb.Name(), "/")
	seen.Store(sighting{test, string(condition)}, nil)
}

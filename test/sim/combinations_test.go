package sim

import (
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
)

// plannedCombinations returns those that the plans of many seeds have. Tasks and disasters never overlap each other.
func plannedCombinations() map[string]bool {
	pairs := map[[2]string]bool{}
	for seed := range uint64(10_000) {
		p := newPlan(seed)
		all := p.names()
		for i, a := range all[:len(all)-len(p.tasks)-len(p.disasters)] {
			for _, b := range all[i+1:] {
				pairs[[2]string{a, b}] = true
			}
		}
	}
	planned := map[string]bool{}
	for pair := range pairs {
		planned[combination(pair[0], pair[1])] = true
	}
	return planned
}

func lastingNames() []string {
	return slices.Concat(slices.Sorted(maps.Values(shapes)), []string{sharedLog}, namesOf(features))
}

func allNames() []string {
	return slices.Concat(lastingNames(), namesOf(seams), namesOf(faults), namesOf(tasks), namesOf(disasters))
}

// mostNames keeps the list short after a few seeds, which combine next to nothing.
const mostNames = 12

// printUncombined has a line for each thing, with the later ones that it has never met.
func printUncombined(w io.Writer, planned, combined map[string]bool) {
	fmt.Fprintln(w, "These pairs were never combined, although some plan has both:")
	all, missing := allNames(), 0
	for i, a := range all {
		never := slices.DeleteFunc(slices.Clone(all[i+1:]), func(b string) bool { return !planned[combination(a, b)] || combined[combination(a, b)] })
		if missing += len(never); len(never) > 0 {
			if len(never) > mostNames {
				never = append(never[:mostNames], fmt.Sprintf("and %d more", len(never)-mostNames))
			}
			fmt.Fprintf(w, "  %s: %s\n", a, strings.Join(never, ", "))
		}
	}
	fmt.Fprintf(w, "%d of %d pairs were never combined.\n", missing, len(planned))
}

func TestUncombinedPairsArePrinted(t *testing.T) {
	met, unmet := combination("kill", "relaxed"), combination("relaxed", "pause")
	var out strings.Builder
	printUncombined(&out, map[string]bool{met: true, unmet: true}, map[string]bool{combination("relaxed", "kill"): true})
	if want := ":\n  relaxed: pause\n1 of 2 pairs were never combined.\n"; !strings.HasSuffix(out.String(), want) {
		t.Errorf("got %q, want the end %q", &out, want)
	}
}

// A feature that any store may have must meet everything else.
func TestFeaturesAreIndependent(t *testing.T) {
	slow.Test(t)
	planned, all := plannedCombinations(), allNames()
	if distinct := slices.Compact(slices.Sorted(slices.Values(all))); len(distinct) != len(all) {
		t.Errorf("a name stands for two things: %q", all)
	}
	for _, f := range features {
		for _, other := range all {
			needsSharedLog := slices.Contains(slices.Concat([]string{sharedLog, seamDatabase, "small quota in a database"}, namesOf(databaseFaults), namesOf(databaseDisasters)), other)
			if needsSharedLog && (!slices.Contains(sharedLogRows, f.name) || f.name == "small quota") {
				continue
			}
			if f.fits(&plan{machines: 1}) && f.fits(&plan{machines: 3}) && other != f.name && !planned[combination(f.name, other)] {
				t.Errorf("no plan has %s", combination(f.name, other))
			}
		}
	}
}

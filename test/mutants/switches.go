package main

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// The variable mutantVariable turns on the mutant with that number. With traceVariable, the number of each mutant that a test reaches is
// added to the file that it names.
const mutantVariable, traceVariable = "MUTANT", "MUTANT_TRACE"

// switchFile is the file that each mutated package gets. The arguments are the package's name and the number of its mutants.
const switchFile = `package %s

import (
	"fmt"
	"os"
	"strconv"
	"sync/atomic"
)

var (
	mutantOn, _   = strconv.Atoi(os.Getenv("` + mutantVariable + `"))
	mutantTrace   = os.Getenv("` + traceVariable + `")
	mutantReached [%d + 1]atomic.Bool
)

func mutantIs(number int) bool {
	if mutantTrace != "" && !mutantReached[number].Load() && !mutantReached[number].Swap(true) {
		f, err := os.OpenFile(mutantTrace, os.O_WRONLY|os.O_APPEND, 0)
		if err != nil {
			panic(err)
		}
		defer f.Close()
		fmt.Fprintln(f, number)
	}
	return number == mutantOn
}

func mutantError(number int, err error) error {
	if err != nil && mutantIs(number) {
		return nil
	}
	return err
}
`

// withSwitches returns a file's source with those of a package's mutants that lie in it. They are numbered from 1.
func withSwitches(path, source string, mutants []*mutant) string {
	numbers := map[*mutant]int{}
	var own []*mutant
	for i, m := range mutants {
		if numbers[m] = i + 1; m.file == path {
			own = append(own, m)
		}
	}
	slices.SortStableFunc(own, func(a, b *mutant) int { return cmp.Or(cmp.Compare(a.start, b.start), cmp.Compare(b.end, a.end)) })

	// render returns a part of the source, and takes the mutants in it from own.
	var render func(start, end int) string
	render = func(start, end int) string {
		var out strings.Builder
		for len(own) > 0 && own[0].end <= end {
			m := own[0]
			own = own[1:]
			out.WriteString(source[start:m.start])
			if usual := render(m.start, m.end); m.condition == "" {
				fmt.Fprintf(&out, "mutantError(%d, %s)", numbers[m], usual)
			} else {
				fmt.Fprintf(&out, "(mutantIs(%d) && (%s) || !mutantIs(%[1]d) && (%[3]s))", numbers[m], m.condition, usual)
			}
			start = m.end
		}
		return out.String() + source[start:end]
	}
	return render(0, len(source))
}

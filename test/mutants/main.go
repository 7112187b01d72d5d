// Command mutants measures the tests of some packages. It changes one condition, boundary or returned error at a time, and counts how
// many of these mutants the package's own tests notice. make mutants runs it, and CONTRIBUTING.md says what to do about a survivor.
//
// All mutants of a package are compiled into one test binary, each behind a switch. A mutant runs only the tests that reach it, the
// quickest first. Tools that compile each mutant by itself take several times as long, and draw no seeded sample.
package main

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"regexp"
	"runtime"
	"slices"
	"strings"
)

var (
	seed       = flag.Uint64("seed", 1, "chooses the sample")
	size       = flag.Int("sample", 300, "how many mutants to try; 0 tries all")
	only       = flag.String("match", "", "try only mutants whose name matches this regular expression")
	goal       = flag.Int("goal", 90, "fail unless the tests kill this percentage")
	workers    = flag.Int("workers", runtime.NumCPU(), "how many tests run at once")
	tags       = flag.String("tags", "", "the build tags")
	equivalent = flag.String("equivalent", "test/mutants/equivalent.txt", "the list of mutants that change nothing")
)

func main() {
	flag.Parse()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	err := run(ctx, flag.Args())
	if stop(); err != nil {
		fmt.Fprintln(os.Stderr, "mutants:", err)
		os.Exit(1)
	}
}

func run(ctx context.Context, patterns []string) error {
	wanted, err := regexp.Compile(*only)
	if err != nil || len(patterns) == 0 || *size < 0 || *workers < 1 {
		return errors.Join(errors.New("usage: mutants [FLAGS] PACKAGES; -help lists the flags"), err)
	}
	all, err := findMutants(ctx, patterns)
	if err != nil {
		return err
	}
	harmless, err := readEquivalent(*equivalent)
	if err != nil {
		return err
	}
	found := len(all)
	all = slices.DeleteFunc(all, func(m *mutant) bool { return harmless[m.name] })
	fmt.Printf("The packages have %d mutants, of which %d are known to change nothing.\n", found, found-len(all))
	sample := draw(slices.DeleteFunc(all, func(m *mutant) bool { return !wanted.MatchString(m.name) }), *seed, *size)
	if len(sample) == 0 {
		return errors.New("no mutant matches")
	}

	killed := 0
	for _, dir := range dirsOf(sample) {
		own := slices.DeleteFunc(slices.Clone(sample), func(m *mutant) bool { return m.dir() != dir })
		survivors, err := try(ctx, dir, own)
		if err != nil {
			return fmt.Errorf("%s: %w", dir, err)
		}
		killed += len(own) - len(survivors)
		fmt.Printf("\n%s: the tests kill %d of %d\n", dir, len(own)-len(survivors), len(own))
		for _, s := range survivors {
			fmt.Printf("  line %d, %s: %s\n", s.line, s.how, s.name)
		}
	}
	fmt.Printf("\nThe tests kill %d of %d mutants (%.1f %%), with the seed %d.\n", killed, len(sample), 100*float64(killed)/float64(len(sample)), *seed)
	if 100*killed < *goal*len(sample) {
		return fmt.Errorf("the goal is %d %%", *goal)
	}
	return nil
}

// draw returns a sample, in the order of the source. A mutant's rank depends on its name alone, so a change of other code keeps it in.
func draw(all []*mutant, seed uint64, size int) []*mutant {
	rank := func(m *mutant) string { return fmt.Sprintf("%x", sha256.Sum256(fmt.Append(nil, seed, m.name))) }
	if size == 0 || size >= len(all) {
		return all
	}
	ranks := map[*mutant]string{}
	for _, m := range all {
		ranks[m] = rank(m)
	}
	limit := ranks[slices.SortedFunc(slices.Values(all), func(a, b *mutant) int { return cmp.Compare(ranks[a], ranks[b]) })[size]]
	return slices.DeleteFunc(slices.Clone(all), func(m *mutant) bool { return ranks[m] >= limit })
}

func dirsOf(all []*mutant) (dirs []string) {
	for _, m := range all {
		dirs = append(dirs, m.dir())
	}
	return slices.Compact(dirs)
}

// readEquivalent returns the names in a list. Lines that begin with # give the reason for the names below them.
func readEquivalent(path string) (map[string]bool, error) {
	text, err := os.ReadFile(path)
	names := map[string]bool{}
	for line := range strings.Lines(string(text)) {
		if line = strings.TrimSpace(line); line != "" && !strings.HasPrefix(line, "#") {
			names[line] = true
		}
	}
	return names, err
}

package main

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

func TestFindsTheGaps(t *testing.T) {
	all, err := findMutants(t.Context(), []string{"./testdata/sample"})
	assert.OK(t, err)
	assert.Equal(t, len(all), 9)
	survivors, err := try(t.Context(), "testdata/sample", all)
	assert.OK(t, err)
	var got []string
	for _, s := range survivors {
		got = append(got, fmt.Sprint(s.line, " ", s.how, " ", s.name))
	}
	assert.Equal(t, strings.Join(got, "\n"), `11 not noticed testdata/sample/sample.go Check: n > 9 => >=
18 not reached testdata/sample/sample.go Unused: errors.New("unused") => nil`)

	sample := draw(all, 1, 4)
	if len(sample) != 4 || !slices.Equal(sample, draw(all, 1, 4)) || slices.Equal(sample, draw(all, 2, 4)) {
		t.Errorf("the seed does not choose 4 mutants: %v", sample)
	}
}

// A name that no mutant has any longer would hide nothing, but its reason may no longer hold for the code that has replaced it.
func TestEquivalentMutantsExist(t *testing.T) {
	names, err := readEquivalent("equivalent.txt")
	assert.OK(t, err)
	t.Chdir("../..")
	var dirs []string
	for name := range names {
		file, _, _ := strings.Cut(name, " ")
		dirs = append(dirs, "./"+file[:strings.LastIndex(file, "/")])
	}
	all, err := findMutants(t.Context(), dirs)
	assert.OK(t, err)
	for _, m := range all {
		delete(names, m.name)
	}
	for name := range names {
		t.Errorf("equivalent.txt lists a mutant that does not exist: %s", name)
	}
}

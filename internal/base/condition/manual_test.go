package condition

import (
	"os"
	"regexp"
	"slices"
	"testing"
)

func TestManualHasEachCondition(t *testing.T) {
	page, err := os.ReadFile("../../../docs/conditions.md")
	if err != nil {
		t.Fatal(err)
	}
	var rows []Name
	for _, m := range regexp.MustCompile("(?m)^\\| `(\\w+)` \\|").FindAllSubmatch(page, -1) {
		rows = append(rows, Name(m[1]))
	}
	slices.Sort(rows)
	if want := slices.Sorted(slices.Values(Names)); !slices.Equal(rows, want) {
		t.Errorf("the manual has the conditions %v, want %v", rows, want)
	}
}

package architecture

import (
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// ruleFiles returns the file that defines each prefix. A family of rules is found by its first rule.
func ruleFiles(t *testing.T) map[string]string {
	first, files := regexp.MustCompile("(?m)^\\s*(?://\\s*)?(?:- )?(?:\\*\\*)?([A-Z]{1,2})1(?:\\.|\\*\\*| ) ?[ A-Z`]"), map[string]string{}
	eachFile(t, func(file, text string) {
		if file == "sqllog/verify/verify.go" { // verify repeats the invariants that it checks
			return
		}
		for _, m := range first.FindAllStringSubmatch(text, -1) {
			if other := files[m[1]]; other != "" && other != file {
				t.Errorf("%s and %s both define %s1", other, file, m[1])
			}
			files[m[1]] = file
		}
	}, ".go", ".md")
	return files
}

// Only the invariants that other packages rely on have numbers. Any other comment names the failure that its code prevents.
func TestOnlyInvariantsHaveNumbers(t *testing.T) {
	assert.Equal(t, strings.Join(slices.Sorted(maps.Keys(ruleFiles(t))), " "), "DR I R")
}

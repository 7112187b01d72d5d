package architecture

import (
	"os"
	"path"
	"regexp"
	"strings"
	"testing"
)

// Each family of rules has a prefix of its own, and ARCHITECTURE.md names its file. A family is found by its first rule.
func TestRulePrefixes(t *testing.T) {
	page, err := os.ReadFile("../../ARCHITECTURE.md")
	if err != nil {
		t.Fatal(err)
	}
	_, table, _ := strings.Cut(string(page), "| in | prefix and file |")
	listed := map[string]string{}
	for _, row := range regexp.MustCompile("(?m)^\\| `(.*?)` \\| (.*)").FindAllStringSubmatch(table, -1) {
		for _, cell := range regexp.MustCompile("((?:\\*\\*[A-Z]+\\*\\* )+)`(.*?)`").FindAllStringSubmatch(row[2], -1) {
			file := path.Join(row[1], cell[2])
			if path.Ext(file) == "" {
				file += "/doc.go"
			}
			for prefix := range strings.FieldsSeq(strings.ReplaceAll(cell[1], "*", "")) {
				if listed[prefix] != "" {
					t.Errorf("ARCHITECTURE.md lists the prefix %s twice", prefix)
				}
				listed[prefix] = file
			}
		}
	}
	first, found := regexp.MustCompile("(?m)^\\s*(?://\\s*)?(?:- )?(?:\\*\\*)?([A-Z]{1,2})1(?:\\.|\\*\\*| ) ?[ A-Z`]"), map[string]bool{}
	eachFile(t, func(file, text string) {
		for _, m := range first.FindAllStringSubmatch(text, -1) {
			found[m[1]] = true
			if listed[m[1]] != file && file != "sqllog/verify/doc.go" { // verify repeats the invariants that it checks
				t.Errorf("%s defines %s1, but ARCHITECTURE.md gives that prefix to %q", file, m[1], listed[m[1]])
			}
		}
	}, ".go", ".md")
	for prefix, file := range listed {
		if !found[prefix] {
			t.Errorf("%s does not define %s1", file, prefix)
		}
	}
}

package architecture

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

// featureOf returns the folder of ARCHITECTURE.md that has a file.
func featureOf(file string) string {
	rest, internal := strings.CutPrefix(file, "internal/")
	folder, _, _ := strings.Cut(rest, "/")
	if internal {
		return "internal/" + folder
	}
	return folder
}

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

// Each family of rules has a prefix of its own. ARCHITECTURE.md lists just those that the code of another folder cites.
func TestRulePrefixes(t *testing.T) {
	files, cited := ruleFiles(t), map[string]string{}
	comment, id := regexp.MustCompile(`// .*`), regexp.MustCompile(`[ (]([A-Z]{1,2})(\d{1,2})\b`)
	eachFile(t, func(file, text string) {
		if strings.HasPrefix(file, "test/") || strings.HasSuffix(file, "_test.go") || strings.HasSuffix(file, ".pb.go") {
			return
		}
		for _, m := range id.FindAllStringSubmatch(strings.Join(comment.FindAllString(text, -1), " "), -1) {
			if home := files[m[1]]; home != "" && featureOf(home) != featureOf(file) && m[1]+m[2] != "S3" {
				cited[m[1]] = file
			}
		}
	}, ".go")

	page, err := os.ReadFile("../../ARCHITECTURE.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, row := range regexp.MustCompile("(?m)^\\| (\\*\\*[A-Z* ]+) \\|.*`(.*)` \\|$").FindAllStringSubmatch(string(page), -1) {
		for prefix := range strings.FieldsSeq(strings.ReplaceAll(row[1], "*", "")) {
			if files[prefix] != row[2] || cited[prefix] == "" {
				t.Errorf("ARCHITECTURE.md lists %s in %s. It is defined in %q, and another folder cites it in %q", prefix, row[2], files[prefix], cited[prefix])
			}
			delete(cited, prefix)
		}
	}
	for prefix, file := range cited {
		t.Errorf("%s cites the rules %s of %s: list them in ARCHITECTURE.md", file, prefix, files[prefix])
	}
}

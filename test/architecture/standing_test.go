package architecture

import (
	"regexp"
	"strings"
	"testing"
)

// The code that handles backups asks package standing whether a store lacks their writes. It does not read the lineage's verdicts itself.
func TestOnePlaceJudgesBackups(t *testing.T) {
	handlesBackups := regexp.MustCompile(`(?m)^package (backup|archive|destination)$|internal/(backup|destination)"|/archive"`)
	judges := regexp.MustCompile(`lineage\.(Guess\w+|Compare|Has|Waived|Lacks|Foreign|Unknown|Forgotten)\b|\.Judge\(.*\)\.(Lost|Settled)\(\)`)
	seen := 0
	eachFile(t, func(file, text string) {
		if strings.HasSuffix(file, "_test.go") || strings.HasPrefix(file, "test/") || !handlesBackups.MatchString(text) {
			return
		}
		seen++
		if found := judges.FindString(text); found != "" {
			t.Errorf("%s uses %s: call standing.Of, and switch on its result", file, found)
		}
	}, ".go")
	if seen < 50 {
		t.Errorf("only %d files handle backups", seen)
	}
}

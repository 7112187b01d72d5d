package architecture

import (
	"regexp"
	"strings"
	"testing"
)

// The packages that read, restore and repair the past print nothing, and parse no flags.
func TestPastIsSilent(t *testing.T) {
	forbidden := regexp.MustCompile(`\bfmt\.Print|\bos\.(Std(in|out|err)|Args|Exit|Getenv)\b|(?m)^(\t|import )"(flag|log|text/tabwriter)"`)
	seen := 0
	eachFile(t, func(file, text string) {
		if !within(file, "internal/backup", "internal/damage") || strings.HasSuffix(file, "_test.go") {
			return
		}
		seen++
		if found := forbidden.FindString(text); found != "" {
			t.Errorf("%s has %s, which belongs in cmd/cli", file, found)
		}
	}, ".go")
	if seen == 0 {
		t.Error("no file is in those folders")
	}
}

package architecture

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// Nothing in internal/past prints or parses flags.
func TestPastIsSilent(t *testing.T) {
	forbidden := regexp.MustCompile(`\bfmt\.Print|\bos\.(Std(in|out|err)|Args|Exit|Getenv)\b|(?m)^(\t|import )"(flag|log|text/tabwriter)"`)
	seen := 0
	err := filepath.WalkDir("../../internal/past", func(path string, _ fs.DirEntry, err error) error {
		if err != nil || filepath.Ext(path) != ".go" || strings.HasSuffix(path, "_test.go") {
			return err
		}
		seen++
		text, err := os.ReadFile(path)
		if found := forbidden.Find(text); found != nil {
			t.Errorf("%s has %s, which belongs in internal/cli", path, found)
		}
		return err
	})
	if err != nil || seen == 0 {
		t.Fatalf("checked %d files: %v", seen, err)
	}
}

package architecture

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// eachFile calls f for the project's files with these endings. The path begins at the root.
func eachFile(t *testing.T, f func(path, text string), endings ...string) {
	root, seen := os.DirFS("../.."), 0
	err := fs.WalkDir(root, ".", func(path string, d fs.DirEntry, err error) error {
		if err == nil && d.IsDir() && path != "." && strings.HasPrefix(d.Name(), ".") {
			return fs.SkipDir
		}
		if err != nil || !slices.Contains(endings, filepath.Ext(path)) {
			return err
		}
		seen++
		text, err := fs.ReadFile(root, path)
		f(path, string(text))
		return err
	})
	if err != nil || seen == 0 {
		t.Fatalf("checked %d files: %v", seen, err)
	}
}

// No code searches the text of an error or a condition. It asks errors.Is, the gRPC code, or package reason.
func TestNoDecisionByWording(t *testing.T) {
	search := regexp.MustCompile(`(strings\.(Contains|HasPrefix|HasSuffix|Index|Cut\w*)|MatchString|Submatch|Sscanf)\(` +
		`(strings\.ToLower\()?[\w.()]*\.(Error\(\)|Message\(\)|Remedy\b|Text\b)`)
	excused := map[string]string{
		"internal/base/reason/older.go":         "the fallbacks for older servers",
		"internal/node/cluster/vacancy_wire.go": "the fallback for older members",
		"internal/cli/healthcmd/screen.go":      "a pattern of older.go",
		"internal/client/top/conditions.go":     "a pattern of older.go",
		"internal/past/repair/plan.go":          "takes the first sentence, whatever its words",
		"internal/kine/kineserver/flags.go":     "hides a URL, whatever the words around it",
		"internal/base/rpctext/rpctext.go":      "the words of gRPC",
		"internal/cli/suggest.go":               "the words of package flag",
		"drivers/postgres/options.go":           "the words of pgx",
		"server/config/document.go":             "the words of the YAML parser",
	}
	eachFile(t, func(path, text string) {
		if strings.HasPrefix(path, "test/") || strings.HasPrefix(path, "drivers/drivertest/") || strings.HasSuffix(path, "_test.go") {
			return
		}
		if found := search.FindString(text); found != "" && excused[path] == "" {
			t.Errorf("%s has %s: give the error or the condition a reason", path, found)
		}
	}, ".go")
}

package architecture

import (
	"flag"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

var writePage = flag.Bool("write", false, "regenerate docs/every-day/monitoring.md")

// TestMetricsPage compares the page of the metrics with the code. "make docs" regenerates it.
//
// It reads the source, because no single server exports all metrics. TestStart in test/conformance/guide checks the result against
// a running server.
func TestMetricsPage(t *testing.T) {
	const path, begin = "../../docs/every-day/monitoring.md", "<!-- \"make docs\" writes the rest of this page. -->\n"
	helps := map[string]string{}
	for _, dir := range []string{"internal", "server"} {
		err := filepath.WalkDir("../../"+dir, func(file string, _ fs.DirEntry, err error) error {
			if err == nil && strings.HasSuffix(file, ".go") && !strings.HasSuffix(file, "_test.go") {
				maps.Copy(helps, ownMetrics(stringLiterals(t, file)))
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	page, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	head, _, _ := strings.Cut(string(page), begin)
	want := head + begin + "\n| metric | meaning |\n|---|---|\n"
	for _, name := range slices.Sorted(maps.Keys(helps)) {
		want += fmt.Sprintf("| `%s` | %s |\n", name, helps[name])
	}
	if *writePage {
		if err := os.WriteFile(path, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if string(page) != want {
		t.Errorf("%s is out of date: run make docs", path)
	}
}

var (
	metricPrefix = regexp.MustCompile(`^keelson_\w+_$`)
	metricName   = regexp.MustCompile(`^[a-z][a-z0-9_]*[a-z0-9]$`)
	metricHelp   = regexp.MustCompile(`^[A-Z0-9].* .*\.$`)
)

// ownMetrics returns the help of each keelson_ metric among the strings of one file. A metric is a name that a sentence follows.
// If the file has a prefix such as "keelson_backup_", the names may leave it out.
func ownMetrics(literals []string) map[string]string {
	prefix := ""
	if i := slices.IndexFunc(literals, metricPrefix.MatchString); i >= 0 {
		prefix = literals[i]
	}
	helps := map[string]string{}
	for i := 1; i < len(literals); i++ {
		name, help := literals[i-1], literals[i]
		if !metricName.MatchString(name) || !metricHelp.MatchString(help) {
			continue
		}
		if strings.HasPrefix(name, "keelson_") {
			helps[name] = help
		} else if prefix != "" {
			helps[prefix+name] = help
		}
	}
	return helps
}

// stringLiterals returns the strings of a Go file, in order.
func stringLiterals(t *testing.T, path string) (all []string) {
	t.Helper()
	file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	for node := range ast.Preorder(file) {
		if literal, ok := node.(*ast.BasicLit); ok && literal.Kind == token.STRING {
			text, err := strconv.Unquote(literal.Value)
			if err != nil {
				t.Fatal(err)
			}
			all = append(all, text)
		}
	}
	return all
}

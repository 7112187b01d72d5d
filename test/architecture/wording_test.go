package architecture

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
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
	excused := map[string]string{
		"internal/base/reason/reason.go":  "the words of etcd and of the system",
		"internal/damage/repair/plan.go":  "takes the first sentence, whatever its words",
		"internal/kine/flags.go":          "hides a URL, whatever the words around it",
		"internal/kine/command.go":        "replaces the names of flags, and decides nothing",
		"internal/base/reason/rpctext.go": "the words of gRPC",
		"internal/standby/settings.go":    "the words of gRPC",
		"server/peer/healthlog.go":        "the words of gRPC",
		"cmd/cli/run.go":                  "the words of package flag",
		"drivers/postgres/log.go":         "the words of pgx",
		"server/start/start.go":           "cuts the advice from its own errors, and decides nothing",
		"server/health/files.go":          "finds known paths, whatever the words around them",
	}
	positions, packages := token.NewFileSet(), map[string][]*ast.File{}
	eachFile(t, func(path, text string) {
		if strings.HasPrefix(path, "test/") || strings.HasPrefix(path, "drivers/drivertest/") || strings.HasSuffix(path, "_test.go") {
			return
		}
		file, err := parser.ParseFile(positions, path, text, parser.SkipObjectResolution)
		assert.OK(t, err)
		packages[filepath.Dir(path)] = append(packages[filepath.Dir(path)], file)
	}, ".go")
	unused := maps.Clone(excused)
	for _, files := range packages {
		for _, call := range searchesOfMessages(files) {
			at, text := positions.Position(call.Pos()), types.ExprString(call)
			if strings.HasPrefix(text, "reason.") { // a pattern of older.go
				continue
			}
			if delete(unused, at.Filename); excused[at.Filename] == "" {
				t.Errorf("%s has %s: give the error or the condition a reason", at, text)
			}
		}
	}
	for path := range unused {
		t.Errorf("%s searches no message: remove its excuse", path)
	}
}

func TestSearchesOfMessagesAreFound(t *testing.T) {
	for code, want := range map[string]int{
		`func f() { strings.Contains(strings.ToLower(err.Error()), "full") }`:                               1,
		`func f() { text := c.Text; pattern.MatchString(text[1:]) }`:                                        1,
		`func g(n int, s string) { pattern.FindAllStringSubmatchIndex(s, n) }; func f() { g(1, c.Remedy) }`: 1,
		`func g(s, t string) { strings.HasPrefix(s, "-") }; func f() { g(name, c.Remedy) }`:                 0,
	} {
		file, err := parser.ParseFile(token.NewFileSet(), "", "package p; "+code, 0)
		assert.OK(t, err)
		if got := len(searchesOfMessages([]*ast.File{file})); got != want {
			t.Errorf("found %d searches, want %d, in: %s", got, want, code)
		}
	}
}

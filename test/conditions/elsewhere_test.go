package conditions

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// elsewhere returns the conditions that need another rig. Their tests fail unless they follow the plans: see package operator.
func elsewhere(t *testing.T) (names []condition.Name) {
	root := os.DirFS("../..")
	for _, folder := range []string{"cmd/cli", "test/hosted"} { // CI runs these tests for each commit
		assert.OK(t, fs.WalkDir(root, folder, func(path string, _ fs.DirEntry, err error) error {
			if err != nil || !strings.HasSuffix(path, "_test.go") {
				return err
			}
			source, err := fs.ReadFile(root, path)
			names = append(names, demanded(t, string(source))...)
			return err
		}))
	}
	return names
}

// demanded returns the arguments of the calls of operator.Demand that surely run. Such a call is the first statement of a test, in a file
// without build tags. Only slow.Test may come before it.
func demanded(t *testing.T, source string) (names []condition.Name) {
	if strings.HasPrefix(source, "//go:build") {
		return nil
	}
	file, err := parser.ParseFile(token.NewFileSet(), "", source, parser.SkipObjectResolution)
	assert.OK(t, err)
	text := func(n ast.Node) string { return source[n.Pos()-file.FileStart : n.End()-file.FileStart] }
	for _, declaration := range file.Decls {
		f, ok := declaration.(*ast.FuncDecl)
		if !ok || f.Recv != nil || !strings.HasPrefix(f.Name.Name, "Test") || len(f.Body.List) == 0 {
			continue
		}
		first := f.Body.List[0]
		if text(first) == "slow.Test(t)" && len(f.Body.List) > 1 {
			first = f.Body.List[1]
		}
		if !strings.HasPrefix(text(first), "operator.Demand(") {
			continue
		}
		for _, argument := range first.(*ast.ExprStmt).X.(*ast.CallExpr).Args[1:] {
			name, err := strconv.Unquote(text(argument))
			assert.OK(t, err)
			names = append(names, condition.Name(name))
		}
	}
	return names
}

func TestElsewhereNamesItsConditions(t *testing.T) {
	got := demanded(t, `package p
		// operator.Demand(t, "in_a_comment")
		const name = "in_a_string"
		func helper(t *testing.T) { operator.Demand(t, "never_called") }
		func TestSkips(t *testing.T) { t.Skip(); operator.Demand(t, "skipped") }
		func TestSees(t *testing.T) { operator.Demand(t, "one", "two") }`)
	if want := []condition.Name{"one", "two"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	for _, name := range elsewhere(t) {
		if !slices.ContainsFunc(condition.Kinds, func(k condition.Kind) bool { return k.Name == name }) {
			t.Errorf("a test demands %s, which is no condition", name)
		}
	}
}

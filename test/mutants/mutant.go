package main

import (
	"context"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"os"
	"path/filepath"
	"strings"
)

// A mutant replaces one expression.
type mutant struct {
	// name has the file, the function, the expression and the change. It has no line, so that it outlasts edits elsewhere.
	name       string
	file       string
	line       int
	start, end int    // the expression's offsets in the file
	condition  string // the new expression, or "" if the mutant drops an error
}

func (m *mutant) dir() string { return filepath.Dir(m.file) }

// swaps has the operators that replace each operator: its negation, and the other side of its boundary.
var swaps = map[token.Token][]token.Token{
	token.EQL: {token.NEQ}, token.NEQ: {token.EQL}, token.LAND: {token.LOR}, token.LOR: {token.LAND},
	token.LSS: {token.GEQ, token.LEQ}, token.LEQ: {token.GTR, token.LSS}, token.GTR: {token.LEQ, token.GEQ}, token.GEQ: {token.LSS, token.GTR},
}

// findMutants returns the mutants of some packages, in the order of the source. An expression comes before those inside it.
func findMutants(ctx context.Context, patterns []string) (all []*mutant, _ error) {
	list, err := goCommand(ctx, append([]string{"list", "-tags", *tags, "-f", `{{range .GoFiles}}{{$.Dir}}/{{.}}{{"\n"}}{{end}}`}, patterns...)...)
	if err != nil {
		return nil, err
	}
	root, err := os.Getwd()
	if err != nil {
		return nil, err
	}
	for path := range strings.Lines(list) {
		path, err := filepath.Rel(root, strings.TrimSuffix(path, "\n"))
		if err != nil {
			return nil, err
		}
		source, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		found, err := mutantsIn(path, string(source))
		if err != nil {
			return nil, err
		}
		all = append(all, found...)
	}
	return all, nil
}

// finder collects the mutants of one file.
type finder struct {
	path, source string
	file         *token.File
	function     string
	found        []*mutant
	names        map[string]int
}

func mutantsIn(path, source string) ([]*mutant, error) {
	files := token.NewFileSet()
	file, err := parser.ParseFile(files, path, source, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil || ast.IsGenerated(file) {
		return nil, err
	}
	f := &finder{path: path, source: source, file: files.File(file.Pos()), names: map[string]int{}}
	for _, declaration := range file.Decls {
		if function, ok := declaration.(*ast.FuncDecl); ok && function.Body != nil {
			f.function = function.Name.Name
			f.walk(function.Body, function.Type)
		}
	}
	return f.found, nil
}

func (f *finder) text(n ast.Node) string {
	return f.source[f.file.Offset(n.Pos()):f.file.Offset(n.End())]
}

// walk visits the body of a function.
func (f *finder) walk(body ast.Node, signature *ast.FuncType) {
	ast.Inspect(body, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.GenDecl:
			return n.Tok != token.CONST // a switch is no constant
		case *ast.FuncLit:
			f.walk(n.Body, n.Type)
			return false
		case *ast.BinaryExpr:
			for _, op := range swaps[n.Op] {
				f.add(n, op.String(), fmt.Sprintf("(%s) %s (%s)", f.text(n.X), op, f.text(n.Y)))
			}
		case *ast.UnaryExpr:
			if n.Op == token.NOT {
				f.add(n, "no !", f.text(n.X))
			}
		case *ast.ReturnStmt:
			if last := returnedError(n, signature); last != nil {
				f.add(last, "nil", "")
			}
		}
		return true
	})
}

// returnedError returns the last result of a statement, if that is an error other than nil.
func returnedError(statement *ast.ReturnStmt, signature *ast.FuncType) ast.Expr {
	results := signature.Results
	if results == nil || len(statement.Results) != results.NumFields() || types.ExprString(results.List[len(results.List)-1].Type) != "error" {
		return nil
	}
	if last := statement.Results[len(statement.Results)-1]; types.ExprString(last) != "nil" {
		return last
	}
	return nil
}

// longestName bounds the expression in a name.
const longestName = 100

func (f *finder) add(e ast.Expr, change, condition string) {
	name := fmt.Sprintf("%s %s: %.*s => %s", f.path, f.function, longestName, strings.Join(strings.Fields(f.text(e)), " "), change)
	if f.names[name]++; f.names[name] > 1 {
		name += fmt.Sprintf(" (%d)", f.names[name])
	}
	f.found = append(f.found, &mutant{
		name: name, file: f.path, line: f.file.Line(e.Pos()), start: f.file.Offset(e.Pos()), end: f.file.Offset(e.End()), condition: condition,
	})
}

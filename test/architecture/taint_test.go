package architecture

import (
	"go/ast"
	"go/types"
	"regexp"
)

var (
	// messageSource matches the expressions that yield words for people.
	messageSource = regexp.MustCompile(`\.(Error\(\)|Message\(\)|Remedy|Text|GetRemedy\(\)|GetText\(\))$`)
	// searcher matches the functions that look for words: those of strings and fmt, and the methods of a regular expression.
	searcher = regexp.MustCompile(`^strings\.(Contains|HasPrefix|HasSuffix|Index|LastIndex|Cut|CutPrefix|CutSuffix|EqualFold)$|` +
		`^fmt\.Sscanf$|\.(MatchString|Find(All)?String\w*)$`)
	// reshaper matches the functions whose result still has the words of their first argument.
	reshaper = regexp.MustCompile(`^strings\.(ToLower|ToUpper|Trim\w*|Replace\w*)$`)
)

// messages follows the text of errors and conditions through the variables and parameters of one package. It knows no types. So all
// functions of one name count as one, and so do a function's variables of one name.
type messages struct {
	functions []*ast.FuncDecl
	holders   map[[2]string]bool // by function and variable
}

// searchesOfMessages returns the calls in a package's files that search such a text.
func searchesOfMessages(files []*ast.File) (calls []*ast.CallExpr) {
	m := messages{holders: map[[2]string]bool{}}
	for _, file := range files {
		for _, declaration := range file.Decls {
			if f, ok := declaration.(*ast.FuncDecl); ok {
				m.functions = append(m.functions, f)
			}
		}
	}
	for known := -1; known < len(m.holders); {
		known = len(m.holders)
		m.each(m.follow)
	}
	m.each(func(in string, n ast.Node) {
		if call, ok := n.(*ast.CallExpr); ok && searcher.MatchString(types.ExprString(call.Fun)) && m.is(in, call.Args[0]) {
			calls = append(calls, call)
		}
	})
	return calls
}

func (m messages) each(visit func(function string, n ast.Node)) {
	for _, f := range m.functions {
		for n := range ast.Preorder(f) {
			visit(f.Name.Name, n)
		}
	}
}

// is reports whether an expression in a function is a message.
func (m messages) is(in string, e ast.Expr) bool {
	switch e := e.(type) {
	case *ast.Ident:
		return m.holders[[2]string{in, e.Name}]
	case *ast.SliceExpr:
		return m.is(in, e.X)
	case *ast.CallExpr:
		if reshaper.MatchString(types.ExprString(e.Fun)) {
			return m.is(in, e.Args[0])
		}
	}
	return messageSource.MatchString(types.ExprString(e))
}

// follow notes the variables and parameters to which a statement or a call passes a message.
func (m messages) follow(in string, n ast.Node) {
	switch n := n.(type) {
	case *ast.AssignStmt:
		for i, value := range n.Rhs {
			if m.is(in, value) {
				m.holders[[2]string{in, types.ExprString(n.Lhs[i])}] = true
			}
		}
	case *ast.CallExpr:
		callee, _ := n.Fun.(*ast.Ident)
		if method, ok := n.Fun.(*ast.SelectorExpr); ok {
			callee = method.Sel
		}
		for i, argument := range n.Args {
			if callee != nil && m.is(in, argument) {
				m.receive(callee.Name, i)
			}
		}
	}
}

// receive notes that parameter i of a function gets a message.
func (m messages) receive(function string, i int) {
	for _, f := range m.functions {
		var names []*ast.Ident
		for _, field := range f.Type.Params.List {
			names = append(names, field.Names...)
		}
		if f.Name.Name == function && i < len(names) {
			m.holders[[2]string{function, names[i].Name}] = true
		}
	}
}

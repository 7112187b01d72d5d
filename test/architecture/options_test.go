package architecture

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"testing"
)

// wiring lists the files of internal/node and internal/kine that may name config.Options. They wire the parts, or call a package
// that takes nothing smaller.
var wiring = map[string]string{
	"node/process":           "assembly.go assembly_store.go host.go hosting.go past.go process.go proof_settings.go restorer.go settings.go standalone.go survey.go tracing.go",
	"node/cluster":           "flags.go",
	"node/cluster/discovery": "options.go",
	"node/host":              "host.go settings.go",
	"node/instance":          "instance.go",
	"node/timemachine":       "timemachine.go",
	"kine/kineserver":        "server.go variables.go",
	"kine/takeover":          "drop.go",
}

func TestPartsTakeTheirOwnSettings(t *testing.T) {
	const internal = "../../internal"
	check := func(name string, _ fs.DirEntry, err error) error {
		wires := slices.Contains(strings.Fields(wiring[path.Dir(name)]), path.Base(name))
		if err != nil || wires || path.Ext(name) != ".go" || strings.HasSuffix(name, "_test.go") {
			return err
		}
		file, err := parser.ParseFile(token.NewFileSet(), path.Join(internal, name), nil, parser.SkipObjectResolution)
		if err != nil {
			return err
		}
		for node := range ast.Preorder(file) {
			if s, ok := node.(*ast.SelectorExpr); ok && s.Sel.Name == "Options" && fmt.Sprint(s.X) == "config" {
				t.Errorf("internal/%s names config.Options: give this part only the settings that it needs", name)
			}
		}
		return nil
	}
	for _, dir := range []string{"node", "kine"} {
		if err := fs.WalkDir(os.DirFS(internal), dir, check); err != nil {
			t.Error(err)
		}
	}
}

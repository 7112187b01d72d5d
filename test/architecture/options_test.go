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

// wiring lists the files of a running server and its fronts that may name config.Options. They wire the parts, or call a package
// that takes nothing smaller.
var wiring = map[string]string{
	"node/process":         "assembly.go assembly_store.go host.go hosting.go nextstart.go past.go process.go proof_settings.go restorer.go settings.go site.go standalone.go survey.go tracing.go",
	"cluster":              "flags.go",
	"cluster/discovery":    "options.go",
	"host":                 "host.go settings.go",
	"node/instance":        "instance.go",
	"backup/backups":       "backups.go checks.go newer.go",
	"backup/timemachine":   "timemachine.go",
	"move/kine/kineserver": "server.go server.go",
	"move/kine/inplace":    "inplace.go",
	"move/kine/takeover":   "start.go drop.go",
}

func TestPartsTakeTheirOwnSettings(t *testing.T) {
	const internal = "../../internal"
	check := func(name string, _ fs.DirEntry, err error) error {
		wires := slices.Contains(strings.Fields(wiring[path.Dir(name)]), path.Base(name))
		layer := layerOf("internal/" + path.Dir(name))
		if err != nil || wires || layer != serverLayer && layer != frontLayer || path.Ext(name) != ".go" || strings.HasSuffix(name, "_test.go") {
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
	if err := fs.WalkDir(os.DirFS(internal), ".", check); err != nil {
		t.Error(err)
	}
}

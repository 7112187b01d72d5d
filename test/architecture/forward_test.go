package architecture

import (
	"go/parser"
	"go/token"
	"maps"
	"path"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// The module with kine's path has exactly the exported names of embed/kine. So both ways to replace kine serve the same programs.
func TestKineModuleForwardsEveryName(t *testing.T) {
	ours, forwarded := map[string]bool{}, map[string]bool{}
	eachFile(t, func(file, text string) {
		rest, ok := strings.CutPrefix(file, "embed/kine/")
		if !ok || strings.HasSuffix(file, "_test.go") {
			return
		}
		names := ours
		if rest, ok = strings.CutPrefix(rest, "replace/pkg/"); ok {
			names = forwarded
		}
		parsed, err := parser.ParseFile(token.NewFileSet(), file, text, 0)
		assert.OK(t, err)
		for name := range parsed.Scope.Objects {
			if token.IsExported(name) {
				names[path.Dir(rest)+"."+name] = true
			}
		}
	}, ".go")
	list := func(names map[string]bool) string { return strings.Join(slices.Sorted(maps.Keys(names)), " ") }
	assert.Equal(t, ours["endpoint.Listen"], true)
	assert.Equal(t, list(forwarded), list(ours))
}

// Package architecture checks the project's imports against the rules of ARCHITECTURE.md.
// It also writes and checks the manual's list of metrics.
package architecture

import (
	"go/parser"
	"go/token"
	"os"
	"path"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/test/kit/assert"
)

const module = "github.com/keelson-io/keelson/"

// wiring is the package that joins the store and the features. The packages below it are only its parts.
const wiring = "server"

var (
	// foundation has the helpers and formats that know no store. The two folders of embed have only types and defaults. They cannot
	// move, because their import paths are released.
	foundation = []string{
		"internal/base", "internal/destination", "internal/etcdclient", "internal/etcdfile", "internal/kube", "internal/lineage",
		"internal/protocol", "internal/testing", "embed/kine/tls", "embed/kine/drivers",
	}
	engine   = []string{"drivers", "sqllog", "compact", "watch"}
	features = []string{
		"internal/backup", "internal/cluster", "internal/damage", "internal/host", "internal/kine", "internal/migrate", "internal/standby",
		"internal/status",
	}
	// programs run servers. The host and the replacement of kine are features that do so too.
	programs = []string{"cmd", "embed", "internal/host", "internal/kine"}
)

// within reports whether pkg is one of the folders, or lies below one.
func within(pkg string, folders ...string) bool {
	return slices.ContainsFunc(folders, func(folder string) bool { return strings.HasPrefix(pkg+"/", folder+"/") })
}

// The levels of ARCHITECTURE.md, from the bottom up.
const (
	foundationLevel = iota
	engineLevel
	partLevel
	featureLevel
	programLevel
)

// place returns the folder and the level of a package. The folder is "" if ARCHITECTURE.md has none for it.
func place(pkg string) (folder string, level int) {
	switch pkg {
	case wiring:
		return "package " + wiring, featureLevel
	case "embed/kine/drivers/sqlite":
		return "embed", programLevel
	}
	for level, folders := range [][]string{foundation, engine, {wiring}, features, programs} {
		if i := slices.IndexFunc(folders, func(folder string) bool { return within(pkg, folder) }); i >= 0 {
			return folders[i], level
		}
	}
	return "", 0
}

// eachImport calls f for each import of the product's packages, without their tests.
func eachImport(t *testing.T, f func(pkg, imported string)) {
	eachFile(t, func(file, text string) {
		if within(file, "test", "deploy") || strings.HasSuffix(file, "_test.go") {
			return
		}
		parsed, err := parser.ParseFile(token.NewFileSet(), file, text, parser.ImportsOnly)
		assert.OK(t, err)
		for _, spec := range parsed.Imports {
			f(path.Dir(file), strings.Trim(spec.Path.Value, `"`))
		}
	}, ".go")
}

func TestImportsRunOneWay(t *testing.T) {
	imports := map[string]map[string]string{} // by the two folders: an example
	eachImport(t, func(pkg, imported string) {
		own, ok := strings.CutPrefix(imported, module)
		if !ok {
			return
		}
		from, fromLevel := place(pkg)
		to, toLevel := place(own)
		switch {
		case from == "":
			t.Errorf("%s is in no folder of ARCHITECTURE.md", pkg)
		case toLevel > fromLevel, within(own, "cmd") && !within(pkg, "cmd"):
			t.Errorf("%s imports %s, which is on a higher level", pkg, own)
		case own == wiring && !within(pkg, programs...):
			t.Errorf("%s imports package server: let that package attach it", pkg)
		case from != to:
			if imports[from] == nil {
				imports[from] = map[string]string{}
			}
			imports[from][to] = pkg + " imports " + own
		}
	})
	for from, others := range imports {
		for to, example := range others {
			if leadsTo(imports, to, from, map[string]bool{}) {
				t.Errorf("%s, and that is a part of a cycle of folders", example)
			}
		}
	}
}

// leadsTo reports whether one folder imports another, also through others.
func leadsTo(imports map[string]map[string]string, from, to string, seen map[string]bool) bool {
	seen[from] = true
	for next := range imports[from] {
		if next == to || !seen[next] && leadsTo(imports, next, to, seen) {
			return true
		}
	}
	return false
}

func TestLibrariesStayInTheirPlace(t *testing.T) {
	eachImport(t, func(pkg, name string) {
		own, _ := strings.CutPrefix(name, module)
		isSQL := name == "database/sql" || strings.Contains(name, "sqlite3") || strings.Contains(name, "jackc/pgx") || strings.Contains(name, "go-sql-driver")
		// The Raft library is not a part of etcd's API.
		isRaft := strings.HasPrefix(name, "go.etcd.io/raft/") && within(pkg, "drivers/raft")
		switch {
		case isSQL && !within(pkg, "drivers", "internal/migrate", "embed/kine/drivers/generic", "internal/kine/kinetable", "internal/host/catalog"):
			t.Errorf("%s imports %s: SQL belongs in the drivers, and kine's in internal/kine/kinetable", pkg, name)
		case strings.HasPrefix(name, "go.etcd.io/") && within(pkg, "drivers") && !isRaft:
			t.Errorf("%s imports %s: drivers know nothing of etcd", pkg, name)
		case strings.HasPrefix(name, "go.opentelemetry.io/") && pkg != "server/tracing":
			t.Errorf("%s imports %s: OpenTelemetry belongs in server/tracing, and others use internal/base/spans", pkg, name)
		case own == "drivers/postgres" && !within(pkg, "internal/kine", "server/datastore"):
			t.Errorf("%s: only server/datastore and kine's takeover know that the database is Postgres: ask a datastore.Schema", pkg)
		}
	})
}

// Each package has a row in the nearest README.md, or in ARCHITECTURE.md if its folder has none. ARCHITECTURE.md leads to each such README.
func TestEachPackageIsListed(t *testing.T) {
	read := func(name string) string {
		text, _ := os.ReadFile("../../" + name) // a missing page lists nothing
		return string(text)
	}
	packages := map[string]bool{}
	eachImport(t, func(pkg, _ string) {
		if !within(pkg, "embed", "internal/protocol", "internal/testing") && !strings.HasSuffix(pkg, "pb") {
			packages[pkg] = true
		}
	})
	for pkg := range packages {
		dir := pkg
		for dir != "." && read(dir+"/README.md") == "" {
			dir = path.Dir(dir)
		}
		page, name := dir+"/README.md", strings.TrimPrefix(pkg, dir+"/")
		switch {
		case dir == ".":
			page = "ARCHITECTURE.md"
		case !strings.Contains(read("ARCHITECTURE.md"), "("+page+")"):
			t.Errorf("ARCHITECTURE.md has no link to %s", page)
		case dir == pkg && strings.Contains(read(page), "`"+path.Base(pkg)+"`"):
			continue
		}
		if !strings.Contains(read(page), "| `"+name+"` |") {
			t.Errorf("%s has no row for %s", page, name)
		}
	}
}

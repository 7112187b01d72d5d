// Package architecture checks the project's imports against the rules of ARCHITECTURE.md.
package architecture

import (
	"go/parser"
	"go/token"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const module = "github.com/keelson-io/keelson/"

// allowed maps each package to the project's packages that it may import. A key also stands for its subpackages.
// If several keys match a package, the one with the longest path applies.
func allowed() map[string][]string {
	api := []string{"server", "sqllog", "watch", "compact", "drivers", "backup"}
	return map[string][]string{
		"drivers":                    {},
		"drivers/memory":             {"drivers"},
		"drivers/sqlite":             {"internal/base/syncdir", "drivers", "drivers/internal/wake", "drivers/sqlite/internal/memwal", "internal/base/reminder"},
		"drivers/drivertest":         {"drivers", "internal/base/testseed"},
		"internal/base/testseed":     {},
		"drivers/postgres":           {"internal/base/passwordfile", "internal/base/pgclient", "drivers", "internal/base/reminder"},
		"drivers/raft":               {"internal/base/syncdir", "drivers", "drivers/internal/wake", "drivers/sqlite", "drivers/raft/internal/copywatch", "drivers/raft/internal/wal", "internal/base/reminder"},
		"sqllog/mvcc":                {"drivers"},
		"sqllog":                     {"sqllog/mvcc", "drivers", "internal/base/reminder"},
		"sqllog/lessor":              {"sqllog/mvcc", "drivers"},
		"sqllog/roster":              {"drivers", "internal/base/reminder"},
		"watch":                      {"sqllog/mvcc", "drivers"},
		"compact":                    {"sqllog/mvcc"},
		"internal/locks":             {"internal/token"},
		"internal/token":             {"internal/base/units", "sqllog", "sqllog/mvcc"},
		"internal/base/pemfile":      {},
		"internal/etcdclient":        {"internal/base/pemfile", "etcdfile"},
		"internal/base/passwordfile": {},
		"internal/base/mounts":       {},
		"internal/base/reminder":     {},
		"internal/base/units":        {},
		"internal/base/rpctext":      {},
		"internal/base/spelling":     {},
		"internal/base/syncdir":      {},
		"etcdfile":                   {"internal/base/syncdir"},
		"backup":                     {"internal/base/units", "internal/base/pemfile", "internal/base/syncdir"},
		"server/etcdv3":              {"internal/token", "server/membership", "sqllog", "sqllog/mvcc", "sqllog/lessor", "watch", "drivers", "etcdfile"},
		"server/config":              {"internal/base/spelling", "internal/base/units", "server/membership"},
		"internal/discovery":         {"server/config", "server/membership"},
		"server/httpapi":             {},
		"server/history":             {"server/history/historypb", "sqllog", "sqllog/mvcc"},
		"server/listen":              {"internal/base/syncdir", "internal/base/pemfile", "internal/base/reminder"},
		"server/membership":          {},
		"server/peer":                {"server/peer/peerpb"},
		"server":                     append(api, "drivers/memory", "internal/locks", "internal/base/syncdir", "internal/token", "etcdfile", "sqllog/mvcc", "sqllog/lessor", "sqllog/roster", "drivers/sqlite", "drivers/postgres", "drivers/raft", "server/config", "internal/discovery", "server/etcdv3", "server/history", "server/history/historypb", "server/httpapi", "server/listen", "server/membership", "server/metrics", "server/peer", "server/peer/peerpb", "server/snapshot"),
		"server/restore":             {"internal/base/mounts", "internal/base/syncdir", "server", "server/config", "etcdfile", "sqllog/mvcc", "drivers", "drivers/sqlite", "drivers/raft", "drivers/postgres"},
		"server/snapshot":            {"internal/base/syncdir", "etcdfile", "sqllog/mvcc"},
		"sqllog/verify":              {"sqllog/mvcc", "drivers"},
		"server/metrics":             {"sqllog/mvcc", "watch", "compact", "sqllog"},
		"migrate":                    {"internal/base/passwordfile", "internal/base/units", "internal/etcdclient", "internal/base/syncdir", "internal/kine/kineconv", "internal/kine/kinetable", "migrate/kine", "etcdfile", "drivers", "drivers/raft", "server", "server/config", "server/restore", "server/snapshot", "sqllog", "sqllog/mvcc", "sqllog/verify"},
		"migrate/kine":               {"internal/kine/kinetable"},
		"internal/base/pgclient":     {},
		"internal/kine/kinetable":    {"internal/base/pgclient", "internal/base/syncdir"},
		"internal/kine/kineconv":     {"internal/base/units", "internal/kine/kinetable", "etcdfile", "sqllog/mvcc"},
		"internal/kine/takeover":     {"internal/base/mounts", "internal/kine/kineconv", "internal/kine/kinetable", "internal/base/syncdir", "etcdfile", "drivers", "drivers/postgres", "drivers/sqlite", "server", "sqllog/mvcc", "server/config", "sqllog/verify"},
		"internal/node/instance":     {"server", "server/config"},
		"internal/kine/kineserver":   {"internal/base/rpctext", "internal/base/units", "embed/kine/drivers", "embed/kine/drivers/generic", "embed/kine/tls", "internal/node/instance", "internal/kine/kinetable", "internal/kine/takeover", "drivers/postgres", "server", "server/config", "server/listen"},
		"embed":                      {"internal/base/rpctext", "embed/kine/tls", "internal/node/instance", "internal/kine/takeover", "drivers/postgres", "server", "server/config"},
		"embed/kine":                 {"internal/base/rpctext", "embed/kine/endpoint", "embed/kine/tls", "internal/kine/kineserver", "server"},
		"cmd":                        append(api, "internal/base/rpctext", "internal/base/passwordfile", "internal/base/spelling", "internal/base/units", "internal/kine/kineserver", "internal/etcdclient", "internal/base/syncdir", "etcdfile", "migrate", "sqllog/verify", "sqllog/mvcc", "drivers/sqlite", "server/config", "server/history/historypb", "server/restore"),
	}
}

func rule(pkg string) ([]string, bool) {
	rules := allowed()
	for name := pkg; name != "."; name = filepath.Dir(name) {
		if r, ok := rules[name]; ok {
			return r, true
		}
	}
	return nil, false
}

func TestImports(t *testing.T) {
	root := filepath.Join("..", "..")
	seen := 0
	err := filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		rel, err := filepath.Rel(root, path)
		if err != nil {
			return err
		}
		if d.IsDir() && (rel == "test" || strings.HasPrefix(d.Name(), ".") && rel != ".") {
			return filepath.SkipDir
		}
		if filepath.Ext(path) != ".go" || strings.HasSuffix(path, "_test.go") {
			return nil
		}
		seen++
		checkFile(t, path, filepath.ToSlash(filepath.Dir(rel)))
		return nil
	})
	if err != nil || seen < 50 {
		t.Fatalf("checked %d files, error %v; want at least 50 files and no error", seen, err)
	}
}

func checkFile(t *testing.T, path, pkg string) {
	t.Helper()
	may, ok := rule(pkg)
	if !ok {
		t.Errorf("%s: no rule for the package %s", path, pkg)
		return
	}
	f, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.ImportsOnly)
	if err != nil {
		t.Error(err)
		return
	}
	for _, spec := range f.Imports {
		name := strings.Trim(spec.Path.Value, `"`)
		sql := name == "database/sql" || strings.Contains(name, "sqlite3") || strings.Contains(name, "jackc/pgx") || strings.Contains(name, "go-sql-driver")
		if sql && !strings.HasPrefix(pkg, "drivers/") && !slices.Contains([]string{"migrate/kine", "internal/kine/kinetable", "internal/base/pgclient"}, pkg) {
			t.Errorf("%s imports %s: SQL belongs in the drivers, and kine's in internal/kine/kinetable", path, name)
		}
		// Drivers must not import etcd's packages. The exception is the Raft library, which is not part of etcd's API.
		raft := strings.HasPrefix(name, "go.etcd.io/raft/") && strings.HasPrefix(pkg, "drivers/raft")
		if strings.HasPrefix(name, "go.etcd.io/") && strings.HasPrefix(pkg, "drivers") && !raft {
			t.Errorf("%s imports %s: drivers know nothing of etcd", path, name)
		}
		own, ok := strings.CutPrefix(name, module)
		if !ok {
			continue
		}
		if !slices.Contains(may, own) {
			t.Errorf("%s: %s may not import %s", path, pkg, own)
		}
	}
}

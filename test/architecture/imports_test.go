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

// layers lists the project's folders from the bottom up. A package may import its own layer and those below it.
// The two folders of embed in the lowest layer have only types. They cannot move, because their import paths are released.
var layers = [][]string{
	{"internal/base", "embed/kine/tls", "embed/kine/drivers"},
	{"drivers", "etcdfile", "backup", "internal/salvage"},
	{"sqllog", "watch", "compact"},
	{"server/", "internal"},
	{"internal/node"},
	{"server", "internal/kineserver"},
	{"migrate", "embed"},
	{"cmd"},
}

// layerOf returns the layer of the longest folder that holds pkg, or -1. A folder that ends in a slash stands only for its subfolders.
func layerOf(pkg string) int {
	layer, longest := -1, 0
	for i, folders := range layers {
		for _, folder := range folders {
			if (pkg == folder || strings.HasPrefix(pkg, strings.TrimSuffix(folder, "/")+"/")) && len(folder) > longest {
				layer, longest = i, len(folder)
			}
		}
	}
	return layer
}

// allowed narrows the layers. It maps each package to the project's packages that it may import, besides those in internal/base.
// A key also stands for its subpackages. If several keys match a package, the one with the longest path applies.
var allowed = map[string]string{
	"internal/base": "",

	"backup":                  "",
	"etcdfile":                "",
	"drivers":                 "",
	"drivers/drivertest":      "drivers",
	"drivers/internal/ledger": "drivers",
	"drivers/memory":          "drivers",
	"drivers/postgres":        "drivers drivers/internal/checksum drivers/internal/ledger",
	"drivers/raft":            "drivers drivers/internal/wake drivers/sqlite drivers/raft/internal/copywatch drivers/raft/internal/wal internal/salvage",
	"drivers/sqlite":          "drivers drivers/internal/checksum drivers/internal/ledger drivers/internal/wake drivers/sqlite/internal/borrow drivers/sqlite/internal/memwal internal/salvage",
	"internal/salvage":        "drivers",

	"compact":       "sqllog/mvcc",
	"sqllog":        "drivers sqllog/mvcc",
	"sqllog/mvcc":   "drivers",
	"sqllog/roster": "drivers",
	"watch":         "drivers sqllog/mvcc",

	"internal/archive":      "drivers sqllog/mvcc",
	"internal/archive/ship": "backup drivers internal/archive sqllog/mvcc",

	"internal/admin":        "internal/admin/adminpb internal/catalog",
	"internal/catalog":      "drivers",
	"internal/datastore":    "drivers drivers/postgres drivers/raft drivers/sqlite etcdfile server/config server/membership sqllog/mvcc",
	"internal/discovery":    "server/config server/membership",
	"internal/etcdclient":   "etcdfile",
	"internal/loss":         "drivers sqllog sqllog/mvcc",
	"internal/locks":        "internal/token",
	"internal/quota":        "internal/quota/quotapb sqllog sqllog/mvcc",
	"internal/repair":       "drivers drivers/postgres drivers/raft drivers/sqlite etcdfile internal/datastore internal/salvage server/config sqllog/mvcc sqllog/verify",
	"internal/selfmanage":   "internal/selfmanage/peerspb",
	"internal/snapshotfile": "etcdfile",
	"internal/restore":      "backup internal/selfmanage internal/snapshotlog drivers drivers/postgres drivers/raft drivers/sqlite etcdfile internal/archive internal/datastore server/config sqllog/mvcc",
	"internal/tracing":      "sqllog/mvcc",
	"internal/token":        "sqllog sqllog/mvcc",
	"internal/usage":        "internal/usage/usagepb sqllog sqllog/mvcc",
	"server/config":         "internal/selfmanage server/membership",
	"server/etcdv3":         "drivers etcdfile internal/quota internal/quota/quotapb internal/selfmanage internal/selfmanage/sizepb internal/token internal/usage server/membership sqllog sqllog/lessor sqllog/mvcc watch",
	"server/history":        "server/history/historypb sqllog sqllog/mvcc",
	"server/httpapi":        "",
	"server/listen":         "",
	"server/membership":     "",
	"server/metrics":        "compact sqllog sqllog/mvcc watch",
	"server/peer":           "server/peer/peerpb",
	"server/restore":        "drivers etcdfile internal/restore server/config sqllog/mvcc",
	"server/snapshot":       "etcdfile sqllog/mvcc",

	"internal/catalogbackup": "internal/archive internal/catalog",

	"internal/top": "internal/admin/adminpb internal/quota/quotapb internal/usage/usagepb server/history/historypb",

	"internal/snapshotlog": "drivers etcdfile sqllog/mvcc",

	// A store knows no flags (server/config), no sockets (server/listen), no data directory (internal/datastore) and no driver.
	"internal/node/store": `compact drivers internal/usage internal/usage/usagepb internal/archive/ship internal/locks internal/quota internal/selfmanage internal/token server/etcdv3 server/history server/history/historypb
		server/metrics server/snapshot sqllog sqllog/lessor sqllog/mvcc watch`,
	"internal/node/cluster": `drivers drivers/raft drivers/sqlite internal/datastore internal/discovery internal/node/store internal/selfmanage internal/selfmanage/peerspb server/config
		internal/loss internal/salvage
		server/etcdv3 server/listen server/membership server/metrics server/peer server/peer/peerpb sqllog sqllog/lessor sqllog/mvcc`,
	"internal/node/equals": "drivers drivers/postgres internal/loss internal/node/equals/equalspb internal/node/store server/etcdv3 sqllog sqllog/mvcc sqllog/roster",
	"internal/node/process": `backup internal/archive internal/archive/ship compact drivers drivers/memory drivers/postgres etcdfile internal/datastore internal/node/cluster
		internal/loss internal/selfmanage internal/selfmanage/peerspb
		internal/node/equals internal/node/store internal/restore internal/token internal/usage/usagepb server/config server/httpapi server/listen server/metrics server/peer sqllog sqllog/mvcc`,
	"internal/node/host":     "drivers drivers/postgres etcdfile internal/loss sqllog internal/admin internal/admin/adminpb internal/archive internal/restore sqllog/mvcc internal/catalog internal/catalogbackup internal/datastore internal/node/process server/config server/listen",
	"internal/node/instance": "backup internal/node/process server/config",

	"internal/node/timemachine": "drivers drivers/memory internal/node/process server/config sqllog/mvcc",

	"server":                      "backup drivers drivers/postgres internal/datastore internal/node/process server/config sqllog/mvcc",
	"internal/kinetable":          "",
	"internal/kinetable/kineconv": "etcdfile internal/kinetable sqllog/mvcc",
	"internal/kineserver/takeover": `drivers drivers/postgres drivers/sqlite etcdfile internal/datastore internal/kinetable/kineconv
		internal/kinetable server/config sqllog/mvcc sqllog/verify`,
	"internal/kineserver": `drivers/postgres embed/kine/drivers embed/kine/drivers/generic embed/kine/tls internal/kinetable
		internal/kineserver/takeover internal/node/instance internal/node/process server/config server/listen`,

	"embed":         "drivers/postgres embed/kine/tls internal/kineserver/takeover internal/node/instance internal/node/process server/config",
	"embed/kine":    "embed/kine/endpoint embed/kine/tls internal/kineserver internal/node/instance internal/node/process",
	"embed/s3":      "internal/node/instance server",
	"embed/tracing": "internal/node/process internal/tracing server/config",
	"migrate/kine":  "internal/kinetable",
	"migrate": `internal/admin/adminpb drivers drivers/raft etcdfile internal/datastore internal/etcdclient internal/kinetable/kineconv internal/kinetable
		internal/snapshotfile migrate/kine server/config server/restore server/snapshot sqllog sqllog/verify`,

	"cmd": `backup drivers embed/tracing etcdfile internal/snapshotfile internal/etcdclient internal/kineserver internal/node/host internal/node/process migrate server server/config
		internal/archive internal/datastore internal/repair server/history server/history/historypb server/restore sqllog sqllog/verify internal/restore
		internal/snapshotlog internal/usage/usagepb sqllog/mvcc internal/top internal/loss
		internal/admin/adminpb internal/catalog internal/node/timemachine internal/quota internal/quota/quotapb internal/selfmanage internal/selfmanage/sizepb`,
}

func rule(pkg string) ([]string, bool) {
	for name := pkg; name != "."; name = filepath.Dir(name) {
		if r, ok := allowed[name]; ok {
			return strings.Fields(r), true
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
	if !ok || layerOf(pkg) < 0 {
		t.Errorf("%s: no rule or no layer for the package %s", path, pkg)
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
		if sql && !strings.HasPrefix(pkg, "drivers/") && !slices.Contains([]string{"migrate/kine", "internal/kinetable", "internal/base/pgclient", "internal/catalog"}, pkg) {
			t.Errorf("%s imports %s: SQL belongs in the drivers, and kine's in internal/kinetable", path, name)
		}
		// Drivers must not import etcd's packages. The exception is the Raft library, which is not part of etcd's API.
		raft := strings.HasPrefix(name, "go.etcd.io/raft/") && strings.HasPrefix(pkg, "drivers/raft")
		if strings.HasPrefix(name, "go.etcd.io/") && strings.HasPrefix(pkg, "drivers") && !raft {
			t.Errorf("%s imports %s: drivers know nothing of etcd", path, name)
		}
		if strings.HasPrefix(name, "go.opentelemetry.io/") && pkg != "internal/tracing" {
			t.Errorf("%s imports %s: OpenTelemetry belongs in internal/tracing, and others use internal/base/spans", path, name)
		}
		own, ok := strings.CutPrefix(name, module)
		if !ok {
			continue
		}
		switch {
		case layerOf(own) > layerOf(pkg):
			t.Errorf("%s: %s imports %s, which is in a higher layer", path, pkg, own)
		case !slices.Contains(may, own) && !strings.HasPrefix(own, "internal/base/"):
			t.Errorf("%s: %s may not import %s", path, pkg, own)
		}
	}
}

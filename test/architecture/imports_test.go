// Package architecture checks the project's imports against the rules of ARCHITECTURE.md.
// It also writes and checks the manual's list of metrics.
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
	{"internal/base", "internal/credential", "internal/kube", "internal/protocol", "internal/testing", "embed/kine/tls", "embed/kine/drivers"},
	{"drivers", "etcdfile", "backup", "internal/storage"},
	{"sqllog", "watch", "compact"},
	{"server/", "internal/client", "internal/datastore", "internal/rules", "internal/service"},
	{"internal/past", "server/restore"},
	{"internal/node"},
	{"server", "internal/kine"},
	{"migrate", "embed"},
	{"internal/cli"},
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

// helpers lists the folders that every package in their layer or above may import. They import only each other, unless allowed has a row for them.
var helpers = []string{
	"internal/base", "internal/credential", "internal/kube", "internal/testing",
	"internal/storage/damage", "internal/storage/datadir", "internal/storage/headroom", "internal/storage/lineage", "internal/storage/pgclient",
	"internal/storage/standing",
	"internal/service/budget", "internal/service/condition", "internal/service/fair", "internal/service/nameplate", "internal/service/origin",
}

func isHelper(pkg string) bool { return within(pkg, helpers) }

// within reports whether pkg is one of the folders, or lies below one.
func within(pkg string, folders []string) bool {
	return slices.ContainsFunc(folders, func(folder string) bool { return strings.HasPrefix(pkg+"/", folder+"/") })
}

// allowed narrows the layers. It maps each package to the project's packages that it may import, besides the helpers.
// A key also stands for its subpackages. If several keys match a package, the one with the longest path applies.
var allowed = map[string]string{
	"internal/protocol": "",

	"backup":                   "",
	"etcdfile":                 "",
	"drivers":                  "",
	"drivers/drivertest":       "drivers",
	"drivers/internal/ledger":  "drivers",
	"drivers/internal/pace":    "drivers",
	"drivers/memory":           "drivers",
	"drivers/postgres":         "drivers drivers/internal/checksum drivers/internal/ledger drivers/internal/pace",
	"drivers/raft":             "drivers drivers/internal/pace drivers/internal/wake drivers/sqlite drivers/raft/internal/copywatch drivers/raft/internal/wal internal/storage/salvage",
	"drivers/sqlite":           "drivers drivers/internal/checksum drivers/internal/ledger drivers/internal/wake drivers/sqlite/internal/borrow drivers/sqlite/internal/memwal internal/storage/salvage",
	"internal/storage/salvage": "drivers",

	"internal/storage/destination":    "backup",
	"internal/storage/destination/s3": "backup internal/storage/destination",
	"internal/service/nameplate":      "internal/storage/destination",

	"compact":       "sqllog/mvcc",
	"sqllog":        "drivers sqllog/mvcc",
	"sqllog/mvcc":   "drivers",
	"sqllog/roster": "drivers",
	"watch":         "drivers sqllog/mvcc",

	"internal/past/archive":      "drivers sqllog/mvcc",
	"internal/past/archive/ship": "backup drivers internal/past/archive sqllog/mvcc",

	"internal/node/host/admin":          "internal/protocol/adminpb internal/node/host/catalog internal/service/health",
	"internal/protocol/adminpb":         "internal/protocol/usagepb",
	"internal/node/host/catalog":        "drivers",
	"internal/datastore":                "drivers drivers/postgres drivers/raft drivers/sqlite etcdfile server/config server/membership sqllog/mvcc",
	"internal/node/cluster/discovery":   "server/config server/membership",
	"internal/node/cluster/witness":     "internal/rules/oldcopy internal/storage/destination",
	"internal/client/etcdclient":        "etcdfile",
	"internal/datastore/loss":           "drivers sqllog sqllog/mvcc",
	"internal/service/locks":            "internal/service/token",
	"internal/service/quota":            "internal/protocol/quotapb sqllog sqllog/mvcc",
	"internal/client/cutover":           "internal/service/health internal/client/etcdclient internal/client/top internal/protocol/standbypb internal/protocol/usagepb",
	"internal/client/reclaim":           "internal/service/health internal/client/top internal/protocol/usagepb server/history/historypb",
	"internal/past/repair":              "drivers drivers/raft drivers/sqlite etcdfile internal/past/source internal/datastore internal/storage/salvage server/config sqllog/mvcc sqllog/verify",
	"internal/rules/oldcopy":            "",
	"internal/rules/selfmanage":         "internal/protocol/peerspb",
	"internal/rules/trust":              "internal/rules/selfmanage",
	"internal/service/pki":              "internal/rules/selfmanage internal/rules/trust",
	"internal/rules/start":              "drivers drivers/raft internal/protocol/peerspb internal/rules/selfmanage server/config server/membership server/peer sqllog/mvcc",
	"internal/past/source/snapshotfile": "etcdfile",
	"internal/past/restore":             "backup internal/rules/selfmanage internal/past/source internal/past/source/snapshotlog drivers drivers/raft drivers/sqlite etcdfile internal/past/archive internal/datastore server/config sqllog/mvcc internal/storage/destination",
	"internal/service/tracing":          "sqllog/mvcc",
	"internal/service/token":            "sqllog sqllog/mvcc",
	"internal/service/bugreport":        "internal/protocol/bugreportpb",
	"internal/client/bundle":            "internal/service/bugreport internal/protocol/bugreportpb internal/client/top internal/protocol/usagepb",
	"internal/service/health":           "internal/protocol/usagepb sqllog/mvcc",
	"internal/service/usage":            "internal/service/health internal/protocol/usagepb sqllog sqllog/mvcc",
	"server/config":                     "internal/rules/selfmanage internal/rules/trust server/membership internal/storage/destination",
	"server/etcdv3":                     "internal/protocol/bugreportpb internal/protocol/standbypb internal/protocol/usagepb drivers etcdfile internal/service/quota internal/protocol/quotapb internal/rules/selfmanage internal/protocol/sizepb internal/service/token internal/service/usage server/membership sqllog sqllog/lessor sqllog/mvcc watch",
	"server/history":                    "server/history/historypb sqllog sqllog/mvcc",
	"server/httpapi":                    "",
	"server/listen":                     "server/listen/internal/h2",
	"server/listen/internal/h2":         "",
	"server/membership":                 "",
	"server/metrics":                    "compact sqllog sqllog/mvcc watch",
	"server/peer":                       "server/peer/peerpb",
	"server/restore":                    "drivers etcdfile internal/past/restore server/config sqllog/mvcc",
	"server/snapshot":                   "etcdfile sqllog/mvcc",

	"internal/service/sharedsettings": "server/config internal/storage/destination",

	"internal/node/host/catalogbackup": "internal/past/archive internal/node/host/catalog",

	"internal/client/top": "internal/client/etcdclient internal/protocol/sizepb internal/service/health internal/protocol/adminpb internal/protocol/quotapb internal/protocol/usagepb server/history/historypb",

	"internal/past/source/snapshotlog": "drivers etcdfile sqllog/mvcc",

	// A store knows no flags (server/config), no sockets (server/listen), no data directory (internal/datastore) and no driver.
	// TestStoreKnowsNoFeature keeps the features out.
	"internal/node/store": `internal/service/health compact drivers internal/service/usage internal/protocol/usagepb internal/service/locks internal/service/quota internal/rules/selfmanage internal/service/token server/etcdv3 server/history server/history/historypb
		internal/node/raise server/metrics server/snapshot sqllog sqllog/lessor sqllog/mvcc watch`,
	"internal/node/backups": "backup internal/node/raise internal/node/store internal/past/archive/ship internal/past/audit internal/protocol/usagepb sqllog sqllog/mvcc",
	"internal/node/healing": "internal/node/store internal/past/heal",
	"internal/node/raise":   "sqllog/mvcc",
	"internal/node/standby": `drivers etcdfile internal/client/etcdclient internal/protocol/quotapb internal/protocol/standbypb internal/service/health
		internal/node/store server/history/historypb sqllog sqllog/mvcc`,
	"internal/node/cluster": `drivers drivers/raft drivers/sqlite internal/datastore internal/node/cluster/discovery internal/node/store internal/rules/selfmanage internal/protocol/peerspb server/config
		internal/rules/start internal/rules/oldcopy internal/datastore/loss internal/storage/salvage internal/node/cluster/witness internal/node/raise
		server/etcdv3 server/listen server/membership server/metrics server/peer server/peer/peerpb sqllog sqllog/lessor sqllog/mvcc`,
	"internal/node/equals": "drivers internal/datastore/loss internal/protocol/equalspb internal/node/store server/etcdv3 sqllog sqllog/mvcc sqllog/roster",
	"internal/node/process": `backup internal/past/archive internal/past/archive/ship compact drivers drivers/memory etcdfile internal/datastore internal/node/cluster
		internal/client/etcdclient internal/past/audit internal/past/heal internal/node/backups internal/node/healing internal/node/standby
		internal/rules/start internal/datastore/loss internal/node/cluster/witness internal/node/raise internal/rules/selfmanage internal/protocol/peerspb
		internal/service/bugreport internal/protocol/bugreportpb internal/service/sharedsettings internal/service/pki internal/rules/trust
		internal/node/equals internal/node/store internal/past/restore internal/past/source internal/service/token internal/protocol/usagepb server/config server/httpapi server/listen server/metrics server/peer sqllog sqllog/mvcc internal/storage/destination`,
	"internal/node/host":     "internal/past/audit internal/protocol/healpb internal/service/health internal/client/reclaim internal/protocol/usagepb drivers etcdfile internal/datastore/loss sqllog internal/node/host/admin internal/protocol/adminpb internal/past/archive internal/past/restore internal/past/source sqllog/mvcc internal/node/host/catalog internal/node/host/catalogbackup internal/datastore internal/node/process server/config server/listen",
	"internal/node/instance": "internal/node/process server/config",

	"internal/node/timemachine": "drivers drivers/memory internal/node/process server/config sqllog/mvcc",

	"server":                           "backup drivers drivers/postgres internal/datastore internal/node/process server/config sqllog/mvcc internal/storage/destination",
	"internal/kine/kinetable":          "",
	"internal/kine/kinetable/kineconv": "etcdfile internal/kine/kinetable sqllog/mvcc",
	"internal/kine/takeover": `drivers drivers/postgres drivers/sqlite etcdfile internal/datastore internal/kine/kinetable/kineconv
		internal/kine/kinetable server/config sqllog/mvcc sqllog/verify`,
	"internal/kine/kineserver": `drivers/postgres embed/kine/drivers embed/kine/drivers/generic embed/kine/tls internal/kine/kinetable
		internal/kine/takeover internal/node/instance internal/node/process server/config server/listen`,

	"embed":         "internal/datastore embed/kine/tls internal/kine/takeover internal/node/instance internal/node/process server/config",
	"embed/kine":    "embed/kine/endpoint embed/kine/tls internal/kine/kineserver internal/node/instance internal/node/process",
	"embed/s3":      "internal/storage/destination/s3",
	"embed/tracing": "internal/node/process internal/service/tracing server/config",
	"migrate/kine":  "internal/kine/kinetable",
	"migrate": `internal/protocol/adminpb drivers drivers/raft etcdfile internal/datastore internal/client/etcdclient internal/kine/kinetable/kineconv internal/kine/kinetable
		internal/past/source internal/past/source/snapshotfile migrate/kine server/config server/restore server/snapshot sqllog sqllog/verify internal/storage/destination`,

	// A source knows no flags (server/config). History and rewind do not know its kind (archive, etcdfile).
	"internal/past/source": `backup drivers etcdfile internal/past/archive internal/past/source/snapshotfile
		internal/past/source/snapshotlog sqllog/mvcc internal/storage/destination`,
	"internal/past/history": "drivers internal/past/source server/history server/history/historypb sqllog sqllog/mvcc",
	"internal/past/rewind":  "internal/past/history internal/past/source server/history/historypb sqllog/mvcc",
	"internal/past/audit":   "backup etcdfile internal/past/archive internal/past/archive/ship internal/past/source internal/storage/destination sqllog/mvcc",
	"internal/past/heal":    "drivers internal/past/archive internal/protocol/healpb internal/past/source sqllog sqllog/mvcc",
	"internal/past/proof":   "backup etcdfile internal/past/archive internal/past/source internal/storage/destination internal/client/etcdclient sqllog/mvcc",

	// The packages of commands do not import each other.
	"internal/cli": `internal/cli/certcmd internal/cli/healthcmd internal/cli/display internal/cli/command internal/cli/datacmd internal/cli/keycmd internal/cli/membercmd internal/cli/pastcmd
		internal/cli/installed internal/cli/servecmd internal/cli/setupcmd internal/cli/storecmd internal/past/source server/config internal/storage/destination/s3`,
	"internal/cli/certcmd": "internal/cli/command internal/cli/installed internal/node/cluster/witness internal/rules/selfmanage internal/rules/trust internal/service/pki internal/storage/destination",
	"internal/cli/command": "internal/cli/display server/config",
	"internal/cli/datacmd": `internal/kine/takeover internal/client/cutover
		drivers etcdfile internal/cli/command internal/cli/display internal/cli/flaggroup internal/datastore
		internal/datastore/loss internal/past/repair internal/past/source internal/service/pki internal/service/quota migrate server
		server/config sqllog/mvcc sqllog/verify`,
	"internal/cli/display": "internal/past/source internal/service/quota internal/protocol/quotapb",
	"internal/cli/local":   "",

	"internal/cli/installed": "internal/cli/command server/config",

	"internal/cli/mangen": "internal/cli internal/cli/command",
	"internal/cli/flaggroup": `internal/cli/local internal/datastore
		internal/client/top internal/protocol/sizepb backup etcdfile internal/cli/command internal/cli/display internal/protocol/adminpb
		internal/past/history internal/past/restore internal/past/source internal/client/etcdclient
		server/config internal/storage/destination`,
	"internal/cli/healthcmd": `internal/cli/command internal/cli/display internal/cli/flaggroup internal/client/etcdclient
		internal/client/reclaim internal/client/bundle internal/cli/local
		internal/protocol/adminpb
		internal/service/health internal/client/top internal/protocol/usagepb`,
	"internal/cli/keycmd": `internal/cli/command internal/cli/display internal/cli/flaggroup internal/protocol/adminpb
		internal/past/history internal/past/source internal/client/etcdclient internal/service/quota
		internal/protocol/quotapb internal/client/top internal/protocol/usagepb server/history/historypb sqllog/mvcc`,
	"internal/cli/membercmd": `internal/cli/command internal/cli/display internal/cli/flaggroup internal/rules/selfmanage
		internal/protocol/sizepb internal/client/etcdclient`,
	"internal/cli/pastcmd": `backup etcdfile internal/cli/command internal/cli/display internal/cli/flaggroup
		internal/rules/selfmanage internal/node/timemachine internal/past/archive internal/past/history
		internal/past/audit internal/past/heal internal/client/top internal/protocol/usagepb
		internal/protocol/adminpb internal/node/host/catalogbackup
		internal/cli/installed internal/cli/local internal/datastore internal/node/process internal/protocol/peerspb internal/protocol/sizepb
		internal/service/pki
		internal/past/proof internal/past/restore internal/past/rewind internal/past/source
		internal/client/etcdclient migrate server/config server/history/historypb sqllog/mvcc internal/storage/destination`,
	"internal/cli/servecmd": `drivers embed/tracing internal/cli/command internal/cli/display internal/kine/kineserver internal/node/host
		internal/node/process server server/config server/restore`,
	"internal/cli/setupcmd": `internal/cli/command internal/cli/flaggroup internal/cli/installed internal/datastore
		internal/node/cluster/witness internal/past/archive internal/past/restore internal/past/source internal/rules/trust
		internal/cli/display internal/client/etcdclient internal/node/standby
		internal/service/pki internal/service/sharedsettings migrate server/config internal/storage/destination`,
	"internal/cli/storecmd": `internal/cli/command internal/cli/display internal/cli/flaggroup internal/protocol/adminpb
		internal/past/archive internal/past/source internal/service/quota internal/client/reclaim internal/client/top`,

	"cmd": "internal/cli",
}

func rule(pkg string) ([]string, bool) {
	for name := pkg; name != "."; name = filepath.Dir(name) {
		if r, ok := allowed[name]; ok {
			return strings.Fields(r), true
		}
	}
	return nil, isHelper(pkg)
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
		if d.IsDir() && (rel == "test" || rel == "deploy" || strings.HasPrefix(d.Name(), ".") && rel != ".") {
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
		if sql && !strings.HasPrefix(pkg, "drivers/") && !slices.Contains([]string{"migrate/kine", "internal/kine/kinetable", "internal/storage/pgclient", "internal/node/host/catalog"}, pkg) {
			t.Errorf("%s imports %s: SQL belongs in the drivers, and kine's in internal/kine/kinetable", path, name)
		}
		// Drivers must not import etcd's packages. The exception is the Raft library, which is not part of etcd's API.
		raft := strings.HasPrefix(name, "go.etcd.io/raft/") && strings.HasPrefix(pkg, "drivers/raft")
		if strings.HasPrefix(name, "go.etcd.io/") && strings.HasPrefix(pkg, "drivers") && !raft {
			t.Errorf("%s imports %s: drivers know nothing of etcd", path, name)
		}
		if strings.HasPrefix(name, "go.opentelemetry.io/") && pkg != "internal/service/tracing" {
			t.Errorf("%s imports %s: OpenTelemetry belongs in internal/service/tracing, and others use internal/base/spans", path, name)
		}
		own, ok := strings.CutPrefix(name, module)
		if !ok {
			continue
		}
		switch {
		case layerOf(own) > layerOf(pkg):
			t.Errorf("%s: %s imports %s, which is in a higher layer", path, pkg, own)
		case own == "drivers/postgres" && !within(pkg, []string{"internal/kine"}) && pkg != "internal/datastore" && pkg != "server":
			// Package server has the driver's options in its released type Host.
			t.Errorf("%s: only internal/datastore and kine's takeover know that the database is Postgres: ask a datastore.Schema", path)
		case pkg == "sqllog/mvcc" && within(own, []string{"internal/kube"}) && own != "internal/kube/exempt":
			t.Errorf("%s imports %s: the evaluator knows no kind or key of Kubernetes, and asks internal/kube/exempt", path, own)
		case !slices.Contains(may, own) && !isHelper(own):
			t.Errorf("%s: %s may not import %s", path, pkg, own)
		}
	}
}

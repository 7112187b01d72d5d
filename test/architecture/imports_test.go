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

// helpers lists the packages that every package in their layer or above may import. They import only each other, unless allowed has a
// row for them. So do all packages in helperFolders.
var helpers = []string{
	"internal/base/agekeys", "internal/backup/standing", "drivers/damage", "server/budget", "internal/lineage", "internal/lineage",
	"server/budget", "drivers/datadir", "drivers/postgres/pgclient", "server/usage",
	"server/condition", "server/diagnose", "server/serverinfo", "server/remedy",
}

var helperFolders = []string{"internal/base", "internal/kube", "internal/testing"}

func isHelper(pkg string) bool { return slices.Contains(helpers, pkg) || within(pkg, helperFolders) }

// within reports whether pkg is one of the folders, or lies below one.
func within(pkg string, folders []string) bool {
	return slices.ContainsFunc(folders, func(folder string) bool { return strings.HasPrefix(pkg+"/", folder+"/") })
}

// allowed narrows the layers. It maps each package to the project's packages that it may import, besides the helpers.
// A key also stands for its subpackages. If several keys match a package, the one with the longest path applies.
var allowed = map[string]string{
	"internal/protocol": "",

	"backup":                     "",
	"etcdfile":                   "",
	"drivers":                    "",
	"drivers/drivertest":         "drivers",
	"drivers/internal/integrity": "drivers",
	"drivers/internal/pace":      "drivers",
	"drivers/memory":             "drivers",
	"drivers/postgres":           "drivers drivers/internal/integrity drivers/internal/integrity drivers/internal/pace",
	"drivers/raft":               "drivers drivers/internal/pace internal/base/wait drivers/sqlite drivers/raft/internal/copywatch drivers/raft/internal/wal drivers/damage",
	"drivers/sqlite":             "drivers drivers/internal/integrity drivers/internal/integrity internal/base/wait drivers/sqlite/internal/borrow drivers/sqlite/internal/memwal drivers/damage",
	"drivers/damage":             "drivers",

	"internal/destination":    "backup",
	"internal/destination/s3": "backup internal/destination",
	"server/diagnose":         "backup internal/destination",
	"server/serverinfo":       "internal/destination",

	"compact":                 "sqllog/mvcc",
	"sqllog":                  "drivers sqllog/mvcc",
	"sqllog/mvcc":             "drivers",
	"internal/cluster/equals": "drivers",
	"watch":                   "drivers sqllog/mvcc",

	"internal/backup/archive":      "backup drivers sqllog/mvcc",
	"internal/backup/archive/ship": "backup drivers internal/backup/archive sqllog/mvcc",

	"internal/host/admin":          "internal/protocol/adminpb internal/host/catalog server/health",
	"internal/protocol/adminpb":    "internal/protocol/usagepb",
	"internal/host/catalog":        "drivers",
	"server/datastore":             "drivers drivers/postgres drivers/raft drivers/sqlite etcdfile server/config server/membership sqllog/mvcc",
	"internal/cluster":             "server/config server/membership",
	"internal/cluster/witness":     "backup internal/cluster/oldcopy internal/destination",
	"internal/etcdclient":          "etcdfile",
	"internal/cluster/equals/loss": "drivers sqllog sqllog/mvcc",
	"server/etcdv3":                "server/token",
	"server/quota":                 "internal/protocol/quotapb sqllog sqllog/mvcc",
	"internal/standby/cutover":     "internal/cluster/picture internal/status/survey server/health internal/etcdclient internal/status/top internal/protocol/standbypb internal/protocol/usagepb",
	"internal/status/reclaim":      "server/health internal/status/top internal/protocol/usagepb server/history/historypb",
	"internal/damage/repair":       "drivers drivers/raft drivers/sqlite etcdfile internal/backup/source server/datastore drivers/damage server/config sqllog/mvcc sqllog/verify",
	"internal/cluster/oldcopy":     "",
	"server/selfmanage":            "internal/protocol/peerspb",
	"internal/cluster/trust":       "server/selfmanage",
	"internal/cluster/pki":         "backup server/selfmanage internal/cluster/trust",
	"server/start":                 "drivers drivers/raft internal/protocol/peerspb server/selfmanage server/config server/membership server/peer sqllog/mvcc",
	"internal/backup/source":       "etcdfile",
	"internal/backup/restore":      "backup server/selfmanage internal/backup/source internal/backup/source drivers drivers/raft etcdfile internal/backup/archive server/datastore server/config server/peer sqllog/mvcc internal/destination",
	"server/tracing":               "sqllog/mvcc",
	"server/token":                 "sqllog sqllog/mvcc",
	"server/serverinfo":            "internal/protocol/bugreportpb",
	"internal/status/survey":       "server/serverinfo internal/protocol/bugreportpb internal/status/top internal/protocol/usagepb",
	"internal/cluster/picture":     "internal/cluster/pki server/selfmanage internal/cluster/trust internal/cluster/picture",
	"internal/cluster/picture":     "server/selfmanage internal/protocol/peerspb internal/protocol/usagepb server/health",
	"internal/status/survey":       "internal/cluster/pki internal/protocol/usagepb internal/cluster/picture internal/cluster/picture internal/status/top",
	"server/health":                "internal/protocol/usagepb sqllog/mvcc",
	"server/usage":                 "server/health internal/protocol/usagepb sqllog sqllog/mvcc",
	"server/config":                "server/selfmanage internal/cluster/trust server/membership internal/destination",
	"server/etcdv3":                "internal/protocol/bugreportpb internal/protocol/standbypb internal/protocol/usagepb drivers etcdfile server/quota internal/protocol/quotapb server/selfmanage internal/protocol/sizepb server/token server/usage server/membership sqllog sqllog/lessor sqllog/mvcc watch",
	"server/history":               "server/history/historypb sqllog sqllog/mvcc",
	"server/httpapi":               "",
	"server/listen":                "server/listen/internal/h2",
	"server/listen/internal/h2":    "",
	"server/membership":            "",
	"server/metrics":               "compact sqllog sqllog/mvcc watch",
	"server/peer":                  "server/peer/peerpb",
	"server/snapshot":              "etcdfile sqllog/mvcc",

	"server/config": "server/config internal/destination",

	"internal/host/catalog": "backup internal/backup/archive internal/host/catalog",

	"internal/status/top": "internal/etcdclient internal/protocol/sizepb server/health internal/protocol/adminpb internal/protocol/quotapb internal/protocol/usagepb server/history/historypb",

	"internal/backup/source": "drivers etcdfile sqllog/mvcc",

	// A store knows no flags (server/config), no sockets (server/listen), no data directory (server/datastore) and no driver.
	// TestStoreKnowsNoFeature keeps the features out.
	"server/store": `server/health compact drivers server/usage internal/protocol/usagepb server/etcdv3 server/quota server/selfmanage server/token server/etcdv3 server/history server/history/historypb
		server/store server/metrics server/snapshot sqllog sqllog/lessor sqllog/mvcc watch`,
	"internal/backup/backups": "drivers etcdfile internal/destination internal/backup/restore internal/backup/source internal/cluster server/selfmanage server/start internal/protocol/peerspb server/config backup server/store server/store internal/backup/archive internal/backup/archive/ship internal/backup/audit internal/protocol/usagepb sqllog sqllog/mvcc",
	"internal/damage/heal":    "server/store internal/damage/heal",
	"server/store":            "sqllog/mvcc",
	"internal/standby": `drivers etcdfile internal/etcdclient internal/protocol/quotapb internal/protocol/standbypb server/health
		server/store server/history/historypb sqllog sqllog/mvcc`,
	"internal/cluster": `drivers drivers/raft drivers/sqlite server/datastore internal/cluster server/store server/selfmanage internal/protocol/peerspb server/config
		server/start internal/cluster/oldcopy internal/cluster/equals/loss drivers/damage internal/cluster/witness server/store internal/cluster/picture internal/cluster/picture
		server/etcdv3 server/listen server/membership server/metrics server/peer server/peer/peerpb sqllog sqllog/lessor sqllog/mvcc`,
	"internal/cluster/equals": "drivers internal/cluster/equals/loss internal/protocol/equalspb server/store server/etcdv3 sqllog sqllog/mvcc internal/cluster/equals",
	"server": `server/health internal/cluster/picture internal/cluster/picture backup internal/backup/archive internal/backup/archive/ship compact drivers drivers/memory etcdfile server/datastore internal/cluster
		internal/etcdclient internal/backup/audit internal/damage/heal internal/backup/backups internal/damage/heal internal/standby
		server/start internal/cluster/equals/loss internal/cluster/witness server/store server/selfmanage internal/protocol/peerspb
		server/serverinfo internal/protocol/bugreportpb server/config internal/cluster/pki internal/cluster/trust
		internal/cluster/equals server/store internal/backup/restore internal/backup/source server/token internal/protocol/usagepb server/config server/httpapi server/listen server/metrics server/peer sqllog sqllog/mvcc internal/destination`,
	"internal/host": "backup internal/backup/audit internal/protocol/healpb server/health internal/status/reclaim internal/protocol/usagepb drivers etcdfile internal/cluster/equals/loss sqllog internal/host/admin internal/protocol/adminpb internal/backup/archive internal/backup/restore internal/backup/source sqllog/mvcc internal/host/catalog internal/host/catalog server/datastore server server/config server/listen",
	"server":        "internal/backup/archive/ship server server/config",

	"cmd/cli/datacmd": "drivers drivers/memory server server/config sqllog/mvcc",

	"internal/kine/kinetable": "",
	"internal/kine/kinetable": "etcdfile internal/kine/kinetable sqllog/mvcc",
	"internal/kine/takeover": `drivers drivers/postgres drivers/sqlite etcdfile server/datastore internal/kine/kinetable
		internal/kine/kinetable internal/kine/takeover internal/kine/statefile server/config sqllog sqllog/mvcc sqllog/verify`,
	"internal/kine/statefile": "",
	"internal/kine/takeover":  "drivers internal/kine/kinetable sqllog/mvcc",
	"internal/kine":           "internal/kine/takeover server server server/store server/config sqllog",
	"internal/kine": `drivers/postgres embed/kine/drivers embed/kine/drivers/generic embed/kine/tls internal/kine/kinetable
		internal/kine internal/kine/takeover server server server/config server/listen`,

	"embed":                     "server/datastore embed/kine/tls internal/kine internal/kine/takeover server server server/config",
	"embed/kine":                "embed/kine/endpoint embed/kine/tls internal/kine server server",
	"embed/kine/drivers/sqlite": "embed/kine/drivers embed/kine/drivers/generic internal/kine/kinetable",
	"embed/s3":                  "internal/destination/s3",
	"embed/tracing":             "server server/tracing server/config",
	"migrate": `internal/cluster/equals/loss internal/protocol/adminpb drivers drivers/raft etcdfile server/datastore internal/etcdclient internal/kine/kinetable internal/kine/kinetable
		internal/backup/source server/config internal/backup/restore server/snapshot sqllog sqllog/verify internal/destination`,

	// The module with kine's path only forwards.
	"embed/kine/replace": `embed/kine/app embed/kine/client embed/kine/drivers embed/kine/drivers/generic embed/kine/drivers/sqlite
		embed/kine/endpoint embed/kine/tls`,

	// A source knows no flags (server/config). History and rewind do not know its kind (archive, etcdfile).
	"internal/backup/source": `backup drivers etcdfile internal/backup/archive internal/backup/source
		internal/backup/source sqllog/mvcc internal/destination`,
	"internal/backup/history": "drivers internal/backup/source server/history server/history/historypb sqllog sqllog/mvcc",
	"internal/backup/rewind":  "internal/backup/history internal/backup/source server/history/historypb sqllog/mvcc",
	"internal/backup/audit":   "backup etcdfile internal/backup/archive internal/backup/archive/ship internal/backup/source internal/destination sqllog/mvcc",
	"internal/damage/heal":    "backup drivers internal/backup/archive internal/protocol/healpb internal/backup/source sqllog sqllog/mvcc",
	"internal/backup/audit":   "backup etcdfile internal/backup/archive internal/backup/source internal/destination internal/etcdclient sqllog/mvcc",

	// The packages of commands do not import each other.
	"cmd/cli": `cmd/cli/setupcmd cmd/cli cmd/cli/display cmd/cli/command cmd/cli/datacmd cmd/cli cmd/cli cmd/cli/datacmd
		cmd/cli/installed cmd/cli cmd/cli/setupcmd cmd/cli internal/backup/source server/config internal/destination/s3`,
	"cmd/cli/setupcmd": "cmd/cli/resolve internal/status/survey cmd/cli/command cmd/cli/installed internal/cluster/witness server/selfmanage internal/cluster/trust internal/cluster/pki internal/destination",
	"cmd/cli/command":  "cmd/cli/display server/config",
	"cmd/cli/datacmd": `internal/kine/takeover internal/standby/cutover internal/etcdclient
		drivers etcdfile cmd/cli/command cmd/cli/display cmd/cli/resolve cmd/cli/resolve server/datastore
		internal/cluster/equals/loss internal/damage/repair internal/backup/source internal/cluster/pki server/quota migrate server
		server/config sqllog/mvcc sqllog/verify`,
	"cmd/cli/display": "internal/backup/source server/quota internal/protocol/quotapb",

	"cmd/cli/installed": "cmd/cli/command server server/config",

	"cmd/mangen": "cmd/cli cmd/cli/command",
	"cmd/cli/resolve": `cmd/cli/command cmd/cli/display cmd/cli/resolve etcdfile migrate server/config
		internal/destination internal/backup/history internal/backup/restore internal/backup/source`,
	"cmd/cli/resolve": `cmd/cli/command cmd/cli/installed internal/etcdclient backup etcdfile migrate server/config
		internal/destination internal/backup/restore internal/backup/source server/datastore internal/protocol/adminpb
		server/health internal/status/top`,
	"cmd/cli": `cmd/cli/installed internal/cluster/pki internal/cluster/picture internal/status/survey cmd/cli/command cmd/cli/display cmd/cli/resolve internal/etcdclient
		internal/status/reclaim internal/status/survey
		internal/protocol/adminpb
		server/health internal/status/top internal/protocol/usagepb`,
	"cmd/cli": `cmd/cli/command cmd/cli/display cmd/cli/resolve cmd/cli/resolve internal/protocol/adminpb
		internal/backup/history internal/backup/source internal/etcdclient server/quota
		internal/protocol/quotapb internal/status/top internal/protocol/usagepb server/history/historypb sqllog/mvcc`,
	"cmd/cli": `cmd/cli/command cmd/cli/display cmd/cli/resolve server/selfmanage
		internal/protocol/sizepb internal/etcdclient`,
	"cmd/cli/datacmd": `internal/cluster/picture backup etcdfile cmd/cli/command cmd/cli/display cmd/cli/resolve cmd/cli/resolve
		server/selfmanage cmd/cli/datacmd internal/backup/archive internal/backup/history
		internal/backup/audit internal/damage/heal internal/status/top internal/protocol/usagepb
		internal/protocol/adminpb internal/host/catalog
		cmd/cli/installed server/datastore server internal/protocol/peerspb internal/protocol/sizepb
		internal/cluster/pki
		internal/backup/audit internal/backup/restore internal/backup/rewind internal/backup/source
		internal/etcdclient migrate server/config server/history/historypb sqllog/mvcc internal/destination`,
	"cmd/cli": `drivers embed/tracing cmd/cli/command cmd/cli/display internal/kine internal/host cmd/cli/installed
		server server/datastore server/config internal/backup/restore`,
	"cmd/cli/setupcmd": `backup drivers etcdfile internal/kine/takeover
		server/health internal/cluster/picture internal/cluster/picture cmd/cli/command cmd/cli/resolve cmd/cli/resolve cmd/cli/installed server/datastore
		internal/cluster/witness internal/backup/archive internal/backup/restore internal/backup/source internal/cluster/trust
		cmd/cli/display internal/etcdclient internal/standby internal/backup/audit
		internal/cluster/pki server/config migrate server/config internal/destination`,
	"cmd/cli": `cmd/cli/command cmd/cli/display cmd/cli/resolve cmd/cli/resolve internal/protocol/adminpb
		internal/backup/archive internal/backup/source server/quota internal/status/reclaim internal/status/top`,

	"cmd": "cmd/cli",
}

func rule(pkg string) ([]string, bool) {
	if isHelper(pkg) {
		return strings.Fields(allowed[pkg]), true
	}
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
		if sql && !strings.HasPrefix(pkg, "drivers/") && !slices.Contains([]string{"migrate", "embed/kine/drivers/generic", "internal/kine/kinetable", "drivers/postgres/pgclient", "internal/host/catalog"}, pkg) {
			t.Errorf("%s imports %s: SQL belongs in the drivers, and kine's in internal/kine/kinetable", path, name)
		}
		// Drivers must not import etcd's packages. The exception is the Raft library, which is not part of etcd's API.
		raft := strings.HasPrefix(name, "go.etcd.io/raft/") && strings.HasPrefix(pkg, "drivers/raft")
		if strings.HasPrefix(name, "go.etcd.io/") && strings.HasPrefix(pkg, "drivers") && !raft {
			t.Errorf("%s imports %s: drivers know nothing of etcd", path, name)
		}
		if strings.HasPrefix(name, "go.opentelemetry.io/") && pkg != "server/tracing" {
			t.Errorf("%s imports %s: OpenTelemetry belongs in server/tracing, and others use internal/base/spans", path, name)
		}
		own, ok := strings.CutPrefix(name, module)
		if !ok {
			continue
		}
		switch {
		case layerOf(own) > layerOf(pkg):
			t.Errorf("%s: %s imports %s, which is in a higher layer", path, pkg, own)
		case own == "drivers/postgres" && !within(pkg, []string{"internal/move/kine"}) && pkg != "server/datastore":
			t.Errorf("%s: only server/datastore and kine's takeover know that the database is Postgres: ask a datastore.Schema", path)
		case pkg == "sqllog/mvcc" && within(own, []string{"internal/kube"}) && own != "internal/kube":
			t.Errorf("%s imports %s: the evaluator knows no kind or key of Kubernetes, and asks internal/kube", path, own)
		case !slices.Contains(may, own) && !isHelper(own):
			t.Errorf("%s: %s may not import %s", path, pkg, own)
		}
	}
}

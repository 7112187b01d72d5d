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
	"internal/backup/agekeys", "internal/backup/standing", "internal/damage", "internal/node/fair", "internal/lineage", "internal/lineage/headroom",
	"internal/node/budget", "internal/node/datadir", "internal/node/datastore/pgclient", "internal/node/origin",
	"internal/status/condition", "internal/status/diagnose", "internal/status/serverinfo", "internal/status/remedy",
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

	"backup":                  "",
	"etcdfile":                "",
	"drivers":                 "",
	"drivers/drivertest":      "drivers",
	"drivers/internal/ledger": "drivers",
	"drivers/internal/pace":   "drivers",
	"drivers/memory":          "drivers",
	"drivers/postgres":        "drivers drivers/internal/checksum drivers/internal/ledger drivers/internal/pace",
	"drivers/raft":            "drivers drivers/internal/pace drivers/internal/wake drivers/sqlite drivers/raft/internal/copywatch drivers/raft/internal/wal internal/damage/salvage",
	"drivers/sqlite":          "drivers drivers/internal/checksum drivers/internal/ledger drivers/internal/wake drivers/sqlite/internal/borrow drivers/sqlite/internal/memwal internal/damage/salvage",
	"internal/damage/salvage": "drivers",

	"internal/backup/destination":    "backup",
	"internal/backup/destination/s3": "backup internal/backup/destination",
	"internal/status/diagnose":       "backup internal/backup/destination",
	"internal/status/serverinfo":     "internal/backup/destination",

	"compact":       "sqllog/mvcc",
	"sqllog":        "drivers sqllog/mvcc",
	"sqllog/mvcc":   "drivers",
	"sqllog/roster": "drivers",
	"watch":         "drivers sqllog/mvcc",

	"internal/backup/archive":      "backup drivers sqllog/mvcc",
	"internal/backup/archive/ship": "backup drivers internal/backup/archive sqllog/mvcc",

	"internal/host/admin":                 "internal/protocol/adminpb internal/host/catalog internal/status/health",
	"internal/protocol/adminpb":           "internal/protocol/usagepb",
	"internal/host/catalog":               "drivers",
	"internal/node/datastore":             "drivers drivers/postgres drivers/raft drivers/sqlite etcdfile server/config server/membership sqllog/mvcc",
	"internal/cluster/discovery":          "server/config server/membership",
	"internal/cluster/witness":            "backup internal/cluster/oldcopy internal/backup/destination",
	"internal/etcdclient":                 "etcdfile",
	"internal/cluster/equals/loss":        "drivers sqllog sqllog/mvcc",
	"internal/node/locks":                 "internal/node/token",
	"internal/node/quota":                 "internal/protocol/quotapb sqllog sqllog/mvcc",
	"internal/move/cutover":               "internal/status/picture internal/status/survey internal/status/health internal/etcdclient internal/status/top internal/protocol/standbypb internal/protocol/usagepb",
	"internal/status/reclaim":             "internal/status/health internal/status/top internal/protocol/usagepb server/history/historypb",
	"internal/damage/repair":              "drivers drivers/raft drivers/sqlite etcdfile internal/backup/source internal/node/datastore internal/damage/salvage server/config sqllog/mvcc sqllog/verify",
	"internal/cluster/oldcopy":            "",
	"internal/cluster/selfmanage":         "internal/protocol/peerspb",
	"internal/cluster/trust":              "internal/cluster/selfmanage",
	"internal/cluster/pki":                "backup internal/cluster/selfmanage internal/cluster/trust",
	"internal/node/start":                 "drivers drivers/raft internal/protocol/peerspb internal/cluster/selfmanage server/config server/membership server/peer sqllog/mvcc",
	"internal/backup/source/snapshotfile": "etcdfile",
	"internal/backup/restore":             "backup internal/cluster/selfmanage internal/backup/source internal/backup/source/snapshotlog drivers drivers/raft etcdfile internal/backup/archive internal/node/datastore server/config server/peer sqllog/mvcc internal/backup/destination",
	"internal/node/tracing":               "sqllog/mvcc",
	"internal/node/token":                 "sqllog sqllog/mvcc",
	"internal/status/bugreport":           "internal/protocol/bugreportpb",
	"internal/status/bundle":              "internal/status/bugreport internal/protocol/bugreportpb internal/status/top internal/protocol/usagepb",
	"internal/status/look":                "internal/cluster/pki internal/cluster/selfmanage internal/cluster/trust internal/status/picture",
	"internal/status/picture":             "internal/cluster/selfmanage internal/protocol/peerspb internal/protocol/usagepb internal/status/health",
	"internal/status/survey":              "internal/cluster/pki internal/protocol/usagepb internal/status/look internal/status/picture internal/status/top",
	"internal/status/health":              "internal/protocol/usagepb sqllog/mvcc",
	"internal/status/usage":               "internal/status/health internal/protocol/usagepb sqllog sqllog/mvcc",
	"server/config":                       "internal/cluster/selfmanage internal/cluster/trust server/membership internal/backup/destination",
	"server/etcdv3":                       "internal/protocol/bugreportpb internal/protocol/standbypb internal/protocol/usagepb drivers etcdfile internal/node/quota internal/protocol/quotapb internal/cluster/selfmanage internal/protocol/sizepb internal/node/token internal/status/usage server/membership sqllog sqllog/lessor sqllog/mvcc watch",
	"server/history":                      "server/history/historypb sqllog sqllog/mvcc",
	"server/httpapi":                      "",
	"server/listen":                       "server/listen/internal/h2",
	"server/listen/internal/h2":           "",
	"server/membership":                   "",
	"server/metrics":                      "compact sqllog sqllog/mvcc watch",
	"server/peer":                         "server/peer/peerpb",
	"server/snapshot":                     "etcdfile sqllog/mvcc",

	"internal/cluster/sharedsettings": "server/config internal/backup/destination",

	"internal/host/catalogbackup": "backup internal/backup/archive internal/host/catalog",

	"internal/status/top": "internal/etcdclient internal/protocol/sizepb internal/status/health internal/protocol/adminpb internal/protocol/quotapb internal/protocol/usagepb server/history/historypb",

	"internal/backup/source/snapshotlog": "drivers etcdfile sqllog/mvcc",

	// A store knows no flags (server/config), no sockets (server/listen), no data directory (internal/node/datastore) and no driver.
	// TestStoreKnowsNoFeature keeps the features out.
	"internal/node/store": `internal/status/health compact drivers internal/status/usage internal/protocol/usagepb internal/node/locks internal/node/quota internal/cluster/selfmanage internal/node/token server/etcdv3 server/history server/history/historypb
		internal/lineage/raise server/metrics server/snapshot sqllog sqllog/lessor sqllog/mvcc watch`,
	"internal/backup/backups": "drivers etcdfile internal/backup/destination internal/backup/restore internal/backup/source internal/cluster internal/cluster/selfmanage internal/node/start internal/protocol/peerspb server/config backup internal/lineage/raise internal/node/store internal/backup/archive internal/backup/archive/ship internal/backup/audit internal/protocol/usagepb sqllog sqllog/mvcc",
	"internal/damage/healing": "internal/node/store internal/damage/heal",
	"internal/lineage/raise":  "sqllog/mvcc",
	"internal/move/standby": `drivers etcdfile internal/etcdclient internal/protocol/quotapb internal/protocol/standbypb internal/status/health
		internal/node/store server/history/historypb sqllog sqllog/mvcc`,
	"internal/cluster": `drivers drivers/raft drivers/sqlite internal/node/datastore internal/cluster/discovery internal/node/store internal/cluster/selfmanage internal/protocol/peerspb server/config
		internal/node/start internal/cluster/oldcopy internal/cluster/equals/loss internal/damage/salvage internal/cluster/witness internal/lineage/raise internal/status/look internal/status/picture
		server/etcdv3 server/listen server/membership server/metrics server/peer server/peer/peerpb sqllog sqllog/lessor sqllog/mvcc`,
	"internal/cluster/equals": "drivers internal/cluster/equals/loss internal/protocol/equalspb internal/node/store server/etcdv3 sqllog sqllog/mvcc sqllog/roster",
	"internal/node/process": `internal/status/health internal/status/look internal/status/picture backup internal/backup/archive internal/backup/archive/ship compact drivers drivers/memory etcdfile internal/node/datastore internal/cluster
		internal/etcdclient internal/backup/audit internal/damage/heal internal/backup/backups internal/damage/healing internal/move/standby
		internal/node/start internal/cluster/equals/loss internal/cluster/witness internal/lineage/raise internal/cluster/selfmanage internal/protocol/peerspb
		internal/status/bugreport internal/protocol/bugreportpb internal/cluster/sharedsettings internal/cluster/pki internal/cluster/trust
		internal/cluster/equals internal/node/store internal/backup/restore internal/backup/source internal/node/token internal/protocol/usagepb server/config server/httpapi server/listen server/metrics server/peer sqllog sqllog/mvcc internal/backup/destination`,
	"internal/host":          "backup internal/backup/audit internal/protocol/healpb internal/status/health internal/status/reclaim internal/protocol/usagepb drivers etcdfile internal/cluster/equals/loss sqllog internal/host/admin internal/protocol/adminpb internal/backup/archive internal/backup/restore internal/backup/source sqllog/mvcc internal/host/catalog internal/host/catalogbackup internal/node/datastore internal/node/process server/config server/listen",
	"internal/node/instance": "internal/backup/archive/ship internal/node/process server/config",

	"internal/backup/timemachine": "drivers drivers/memory internal/node/process server/config sqllog/mvcc",

	"internal/move/kine/kinetable":          "",
	"internal/move/kine/kinetable/kineconv": "etcdfile internal/move/kine/kinetable sqllog/mvcc",
	"internal/move/kine/takeover": `drivers drivers/postgres drivers/sqlite etcdfile internal/node/datastore internal/move/kine/kinetable/kineconv
		internal/move/kine/kinetable internal/move/kine/mirror internal/move/kine/statefile server/config sqllog sqllog/mvcc sqllog/verify`,
	"internal/move/kine/statefile": "",
	"internal/move/kine/mirror":    "drivers internal/move/kine/kinetable sqllog/mvcc",
	"internal/move/kine/inplace":   "internal/move/kine/takeover internal/node/instance internal/node/process internal/node/store server/config sqllog",
	"internal/move/kine/kineserver": `drivers/postgres embed/kine/drivers embed/kine/drivers/generic embed/kine/tls internal/move/kine/kinetable
		internal/move/kine/inplace internal/move/kine/takeover internal/node/instance internal/node/process server/config server/listen`,

	"embed":                     "internal/node/datastore embed/kine/tls internal/move/kine/inplace internal/move/kine/takeover internal/node/instance internal/node/process server/config",
	"embed/kine":                "embed/kine/endpoint embed/kine/tls internal/move/kine/kineserver internal/node/instance internal/node/process",
	"embed/kine/drivers/sqlite": "embed/kine/drivers embed/kine/drivers/generic internal/move/kine/kinetable",
	"embed/s3":                  "internal/backup/destination/s3",
	"embed/tracing":             "internal/node/process internal/node/tracing server/config",
	"migrate": `internal/cluster/equals/loss internal/protocol/adminpb drivers drivers/raft etcdfile internal/node/datastore internal/etcdclient internal/move/kine/kinetable/kineconv internal/move/kine/kinetable
		internal/backup/source server/config internal/backup/restore server/snapshot sqllog sqllog/verify internal/backup/destination`,

	// The module with kine's path only forwards.
	"embed/kine/replace": `embed/kine/app embed/kine/client embed/kine/drivers embed/kine/drivers/generic embed/kine/drivers/sqlite
		embed/kine/endpoint embed/kine/tls`,

	// A source knows no flags (server/config). History and rewind do not know its kind (archive, etcdfile).
	"internal/backup/source": `backup drivers etcdfile internal/backup/archive internal/backup/source/snapshotfile
		internal/backup/source/snapshotlog sqllog/mvcc internal/backup/destination`,
	"internal/backup/history": "drivers internal/backup/source server/history server/history/historypb sqllog sqllog/mvcc",
	"internal/backup/rewind":  "internal/backup/history internal/backup/source server/history/historypb sqllog/mvcc",
	"internal/backup/audit":   "backup etcdfile internal/backup/archive internal/backup/archive/ship internal/backup/source internal/backup/destination sqllog/mvcc",
	"internal/damage/heal":    "backup drivers internal/backup/archive internal/protocol/healpb internal/backup/source sqllog sqllog/mvcc",
	"internal/backup/proof":   "backup etcdfile internal/backup/archive internal/backup/source internal/backup/destination internal/etcdclient sqllog/mvcc",

	// The packages of commands do not import each other.
	"internal/cli": `internal/cli/certcmd internal/cli/healthcmd internal/cli/display internal/cli/command internal/cli/datacmd internal/cli/keycmd internal/cli/membercmd internal/cli/pastcmd
		internal/cli/installed internal/cli/servecmd internal/cli/setupcmd internal/cli/storecmd internal/backup/source server/config internal/backup/destination/s3`,
	"internal/cli/certcmd": "internal/cli/resolve internal/status/survey internal/cli/command internal/cli/installed internal/cluster/witness internal/cluster/selfmanage internal/cluster/trust internal/cluster/pki internal/backup/destination",
	"internal/cli/command": "internal/cli/display server/config",
	"internal/cli/datacmd": `internal/move/kine/takeover internal/move/cutover internal/etcdclient
		drivers etcdfile internal/cli/command internal/cli/display internal/cli/flaggroup internal/cli/resolve internal/node/datastore
		internal/cluster/equals/loss internal/damage/repair internal/backup/source internal/cluster/pki internal/node/quota migrate server
		server/config sqllog/mvcc sqllog/verify`,
	"internal/cli/display": "internal/backup/source internal/node/quota internal/protocol/quotapb",

	"internal/cli/installed": "internal/cli/command internal/node/process server/config",

	"internal/cli/mangen": "internal/cli internal/cli/command",
	"internal/cli/flaggroup": `internal/cli/command internal/cli/display internal/cli/resolve etcdfile migrate server/config
		internal/backup/destination internal/backup/history internal/backup/restore internal/backup/source`,
	"internal/cli/resolve": `internal/cli/command internal/cli/installed internal/etcdclient backup etcdfile migrate server/config
		internal/backup/destination internal/backup/restore internal/backup/source internal/node/datastore internal/protocol/adminpb
		internal/status/health internal/status/top`,
	"internal/cli/healthcmd": `internal/cli/installed internal/cluster/pki internal/status/picture internal/status/survey internal/cli/command internal/cli/display internal/cli/resolve internal/etcdclient
		internal/status/reclaim internal/status/bundle
		internal/protocol/adminpb
		internal/status/health internal/status/top internal/protocol/usagepb`,
	"internal/cli/keycmd": `internal/cli/command internal/cli/display internal/cli/flaggroup internal/cli/resolve internal/protocol/adminpb
		internal/backup/history internal/backup/source internal/etcdclient internal/node/quota
		internal/protocol/quotapb internal/status/top internal/protocol/usagepb server/history/historypb sqllog/mvcc`,
	"internal/cli/membercmd": `internal/cli/command internal/cli/display internal/cli/resolve internal/cluster/selfmanage
		internal/protocol/sizepb internal/etcdclient`,
	"internal/cli/pastcmd": `internal/status/picture backup etcdfile internal/cli/command internal/cli/display internal/cli/flaggroup internal/cli/resolve
		internal/cluster/selfmanage internal/backup/timemachine internal/backup/archive internal/backup/history
		internal/backup/audit internal/damage/heal internal/status/top internal/protocol/usagepb
		internal/protocol/adminpb internal/host/catalogbackup
		internal/cli/installed internal/node/datastore internal/node/process internal/protocol/peerspb internal/protocol/sizepb
		internal/cluster/pki
		internal/backup/proof internal/backup/restore internal/backup/rewind internal/backup/source
		internal/etcdclient migrate server/config server/history/historypb sqllog/mvcc internal/backup/destination`,
	"internal/cli/servecmd": `drivers embed/tracing internal/cli/command internal/cli/display internal/move/kine/kineserver internal/host internal/cli/installed
		internal/node/process internal/node/datastore server/config internal/backup/restore`,
	"internal/cli/setupcmd": `backup drivers etcdfile internal/move/kine/takeover
		internal/status/health internal/status/look internal/status/picture internal/cli/command internal/cli/flaggroup internal/cli/resolve internal/cli/installed internal/node/datastore
		internal/cluster/witness internal/backup/archive internal/backup/restore internal/backup/source internal/cluster/trust
		internal/cli/display internal/etcdclient internal/move/standby internal/backup/audit
		internal/cluster/pki internal/cluster/sharedsettings migrate server/config internal/backup/destination`,
	"internal/cli/storecmd": `internal/cli/command internal/cli/display internal/cli/flaggroup internal/cli/resolve internal/protocol/adminpb
		internal/backup/archive internal/backup/source internal/node/quota internal/status/reclaim internal/status/top`,

	"cmd": "internal/cli",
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
		if sql && !strings.HasPrefix(pkg, "drivers/") && !slices.Contains([]string{"migrate", "embed/kine/drivers/generic", "internal/move/kine/kinetable", "internal/node/datastore/pgclient", "internal/host/catalog"}, pkg) {
			t.Errorf("%s imports %s: SQL belongs in the drivers, and kine's in internal/move/kine/kinetable", path, name)
		}
		// Drivers must not import etcd's packages. The exception is the Raft library, which is not part of etcd's API.
		raft := strings.HasPrefix(name, "go.etcd.io/raft/") && strings.HasPrefix(pkg, "drivers/raft")
		if strings.HasPrefix(name, "go.etcd.io/") && strings.HasPrefix(pkg, "drivers") && !raft {
			t.Errorf("%s imports %s: drivers know nothing of etcd", path, name)
		}
		if strings.HasPrefix(name, "go.opentelemetry.io/") && pkg != "internal/node/tracing" {
			t.Errorf("%s imports %s: OpenTelemetry belongs in internal/node/tracing, and others use internal/base/spans", path, name)
		}
		own, ok := strings.CutPrefix(name, module)
		if !ok {
			continue
		}
		switch {
		case layerOf(own) > layerOf(pkg):
			t.Errorf("%s: %s imports %s, which is in a higher layer", path, pkg, own)
		case own == "drivers/postgres" && !within(pkg, []string{"internal/move/kine"}) && pkg != "internal/node/datastore":
			t.Errorf("%s: only internal/node/datastore and kine's takeover know that the database is Postgres: ask a datastore.Schema", path)
		case pkg == "sqllog/mvcc" && within(own, []string{"internal/kube"}) && own != "internal/kube/exempt":
			t.Errorf("%s imports %s: the evaluator knows no kind or key of Kubernetes, and asks internal/kube/exempt", path, own)
		case !slices.Contains(may, own) && !isHelper(own):
			t.Errorf("%s: %s may not import %s", path, pkg, own)
		}
	}
}

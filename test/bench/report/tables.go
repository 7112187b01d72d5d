package report

import (
	"path/filepath"

	"github.com/keelson-io/keelson/test/bench/load"
	"github.com/keelson-io/keelson/test/bench/server"
)

// The names of tables on the command line.
const (
	SQLite   = "sqlite"
	Postgres = "postgres"
	Raft     = "raft"
	Large    = "large"
	Kube     = "kube"
	Disk     = "disk"
	Start    = "start"
)

// The pages that show the tables.
const (
	singlePage   = "docs/benchmarks.md"
	clustersPage = "docs/benchmarks-clusters.md"
	startPage    = "docs/benchmarks-start.md"
	scalePage    = "docs/benchmarks-scale.md"
)

// Table describes one comparison of servers.
type Table struct {
	// Name is the table's name on the command line.
	Name string
	// Page is the file that shows the table, relative to the repository's root.
	Page string
	// Marker locates the table in its page: between <!-- Marker:begin --> and <!-- Marker:end -->.
	Marker string
	// Servers are the table's columns, and the measures of Loads are its rows. Both appear in slice order. Loads also run in that order.
	Servers []server.Spec
	Loads   []load.Load
	// Floors are Keelson's targets.
	Floors []Floor
	// Ours and Reference name the two servers of the ratio column, which shows Ours divided by Reference.
	Ours, Reference string
	// Note is appended to the text below the table. It must start with a space.
	Note string
}

// Tables lists all tables. bin is the directory of the servers' binaries, and self is the benchmark's executable.
func Tables(bin, self string) []Table {
	return []Table{
		{
			Name: SQLite, Page: singlePage, Marker: "bench", Servers: server.Specs(bin, self), Loads: load.All(), Floors: sqliteFloors(),
			Ours: server.Keelson, Reference: server.Etcd,
		},
		{
			Name: Postgres, Page: clustersPage, Marker: "bench-postgres", Servers: server.PostgresSpecs(bin), Loads: load.Postgres(), Floors: postgresFloors(),
			Ours: server.KeelsonPostgres, Reference: server.KinePostgres,
			Note: " With two servers, each has half of the clients. In the test of updates, one server has all writers, and the other has all watchers. By default, kine has no limit of connections. The second column limits it to 120, which is about the best value for it.",
		},
		{
			Name: Raft, Page: clustersPage, Marker: "bench-raft", Servers: server.RaftSpecs(bin), Loads: load.Raft(), Floors: raftFloors(),
			Ours: server.KeelsonRaft, Reference: server.EtcdRaft,
			Note: " Each is a cluster of three members on this machine, at its defaults. If the leader changes during a run, the run is repeated. The test that kills the leader is the exception.",
		},
		{
			Name: Large, Page: scalePage, Marker: "bench-large", Servers: server.LargeSpecs(bin), Loads: load.Large(), Floors: largeFloors(),
			Ours: server.Keelson, Reference: server.Etcd,
			Note: " The store has 300,000 objects of 10 kB, each overwritten once. One client puts a small value every 5 ms, and the longest put counts.",
		},
		{
			Name: Kube, Page: scalePage, Marker: "bench-kube", Servers: server.KubeSpecs(bin), Loads: load.Kube(filepath.Join(bin, "kube-bench")), Floors: kubeFloors(),
			Ours: server.Keelson, Reference: server.Etcd,
			Note: " The control plane is kube-apiserver, kube-controller-manager and kube-scheduler; kwok plays the nodes. Each component may send 500 requests a second.",
		},
		{
			Name: Disk, Page: singlePage, Marker: "bench-disk", Servers: server.DiskSpecs(bin, self), Loads: load.WayToDisk(), Floors: diskFloors(),
			Ours: server.Keelson, Reference: server.Etcd,
			Note: " Bytes are counted until the server has stopped, so they include deferred writes. At 20 puts a second, the bytes of a stop without puts are subtracted.",
		},
		{
			Name: Start, Page: startPage, Marker: "bench-start", Servers: server.StartSpecs(bin), Loads: load.Start(bin), Floors: startFloors(),
			Ours: server.KeelsonMemory, Reference: server.Etcd,
			Note: " A round's time to the first write is the median of 15 starts. The servers take turns start by start, and control plane by control plane. envtest runs etcd without fsync.",
		},
	}
}

package report

import (
	"path/filepath"
	"slices"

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
	Objects  = "objects"
	Backup   = "backup"
	Host     = "host"
	Flash    = "flash"
	Millions = "millions"
	Move     = "move"
	Growth   = "growth"

	FlashKine = "flash-kine"
	Rescue    = "rescue"

	FarRaft     = "far-raft"
	FarPostgres = "far-postgres"

	APIServer     = "apiserver"
	APIServerRaft = "apiserver-raft"
)

// Page is a file that shows results. Its path is relative to the repository's root.
type Page string

const (
	// Manual shows the main rows of some tables.
	Manual Page = "docs/reference/benchmarks.md"
	// Details shows all other rows, and the whole method.
	Details Page = "test/bench/RESULTS.md"
)

// Path returns the page's path in the repository at root.
func (p Page) Path(root string) string { return filepath.Join(root, string(p)) }

// Pages returns the pages that show rows of the table.
func (t Table) Pages() []Page {
	return slices.DeleteFunc([]Page{Manual, Details}, func(p Page) bool { return len(t.Excerpt.measuresOn(p)) == 0 })
}

// Table describes one comparison of servers.
type Table struct {
	// Name is the table's name on the command line.
	Name string
	// Marker locates the table in each of its pages: between <!-- Marker:begin --> and <!-- Marker:end -->.
	Marker string
	// Servers are the table's columns, and the measures of Loads are its rows. Both appear in slice order. Loads also run in that order.
	Servers []server.Spec
	Loads   []load.Load
	// Floors are Keelson's targets.
	Floors []Floor
	// Ours and Reference name the two servers of the ratio column, which shows Ours divided by Reference.
	// A table without a Reference has no such column.
	Ours, Reference string
	// ReferenceTitle names the reference in the ratio column and in floors. The default is the first word of its title.
	ReferenceTitle string
	// Note is appended to the text below the table. It must start with a space.
	Note string
	// Excerpt is the part of the table that the pages show.
	Excerpt Excerpt
	// Slow is set if a round takes so long that the page shows only one.
	Slow bool
	// OnRequest is set if the table runs only when -table names it.
	OnRequest bool
	// Check returns an error if this machine cannot measure the table. It may be nil.
	Check func() error
}

// Rounds returns how many rounds the page needs.
func (t Table) Rounds() int {
	if t.Slow {
		return 1
	}
	return 3
}

// KeepShownLoads drops the loads that have no row in the page.
func (t *Table) KeepShownLoads() {
	t.Loads = slices.DeleteFunc(slices.Clone(t.Loads), func(l load.Load) bool {
		return !slices.ContainsFunc(l.Measures, func(m load.Measure) bool { return slices.Contains(t.Excerpt.Measures, m.ID) })
	})
}

// KeepShownServers drops the servers that have no column in the page, and the floors that need them.
func (t *Table) KeepShownServers() {
	hidden := func(name string) bool { return name != "" && !slices.Contains(t.Excerpt.Servers, name) }
	t.Servers = slices.DeleteFunc(slices.Clone(t.Servers), func(s server.Spec) bool { return hidden(s.Name) })
	t.Floors = slices.DeleteFunc(slices.Clone(t.Floors), func(f Floor) bool { return hidden(f.Of) || hidden(f.Against) })
}

// Excerpt selects columns and rows of a table. They keep the table's order.
type Excerpt struct {
	// Servers are the names of the columns' servers. They must include Table.Ours and Table.Reference.
	Servers []string
	// Measures are the IDs of the rows. A figure that two tables measure belongs in one excerpt only.
	Measures []string
	// Main are those of Measures that the page Manual shows. The page Details shows the others.
	Main []string
}

// measuresOn returns the IDs of the rows that the page shows.
func (e Excerpt) measuresOn(page Page) []string {
	return slices.DeleteFunc(slices.Clone(e.Measures), func(id string) bool { return e.pageOf(id) != page })
}

func (e Excerpt) pageOf(id string) Page {
	if slices.Contains(e.Main, id) {
		return Manual
	}
	return Details
}

// Tables lists all tables. bin is the directory of the servers' binaries, and self is the benchmark's executable.
func Tables(bin, self string) []Table {
	return []Table{
		{
			Name: SQLite, Marker: "bench", Servers: server.Specs(bin, self), Loads: load.All(), Floors: sqliteFloors(),
			Ours: server.Keelson, Reference: server.Etcd,
			Excerpt: Excerpt{
				Servers: []string{server.Etcd, server.Kine, server.Keelson},
				Measures: []string{
					"get-100.rate", "watch-10.events", "list.unpaged", "list.paged", "list.keys-only",
					"list.count", "restart.memory", "restart.anonymous", "restart.serving",
				},
				Main: []string{"get-100.rate", "list.paged"},
			},
		},
		{
			Name: Postgres, Marker: "bench-postgres", Servers: server.PostgresSpecs(bin), Loads: load.Postgres(), Floors: postgresFloors(),
			Ours: server.KeelsonPostgres, Reference: server.KinePostgresTuned, ReferenceTitle: "kine with 120 connections",
			Note: " With two servers, each has half of the clients. In the watch test, one server has all writers, and the other has all watchers. By default, kine does not limit its connections. The second column limits them to 120, which is about the best setting for kine. The ratio divides by that column.",
			Excerpt: Excerpt{
				Servers:  []string{server.KinePostgres, server.KinePostgresTuned, server.KeelsonPostgres, server.KeelsonPostgresTwo},
				Measures: []string{"create-100.rate", "create-100.p99", "create-100.connections", "get-100.rate", "watch-10.events", "list.unpaged"},
				Main:     []string{"create-100.rate", "create-100.p99", "create-100.connections"},
			},
		},
		{
			Name: Raft, Marker: "bench-raft", Servers: server.RaftSpecs(bin), Loads: load.Raft(), Floors: raftFloors(),
			Ours: server.KeelsonRaft, Reference: server.EtcdRaft,
			Note: " Each is a cluster of three members on this machine, at its defaults. If the leader changes during a run, the run is repeated. The test that kills the leader is the exception.",
			Excerpt: Excerpt{
				Servers: []string{server.EtcdRaft, server.KeelsonRaft},
				Measures: []string{
					"create-100.rate", "create-100-all.rate", "create-1.rate", "get-100.rate", "get-100-follower.rate",
					"watch-10.events", "failover.gap",
				},
				Main: []string{"create-100-all.rate", "create-1.rate", "failover.gap"},
			},
		},
		{
			Name: Large, Marker: "bench-large", Servers: server.LargeSpecs(bin), Loads: load.Large(), Floors: largeFloors(), Slow: true,
			Ours: server.Keelson, Reference: server.Etcd,
			Note: " The store has 300,000 objects of 10 kB, each overwritten once. One client puts a small value every 5 ms, and the longest put counts.",
			Excerpt: Excerpt{
				Servers: []string{server.Etcd, server.Keelson},
				Measures: []string{
					"large.memory", "large.anonymous", "large.serving", "large.restarted", "large.restarted-anonymous",
					"large.compact", "large.defrag", "large.snapshot", "large.defrag-takes", "large.snapshot-takes",
				},
				Main: []string{"large.compact", "large.defrag"},
			},
		},
		{
			Name: Kube, Marker: "bench-kube", Servers: server.KubeSpecs(bin), Loads: load.Kube(filepath.Join(bin, "kube-bench")), Floors: kubeFloors(), Slow: true,
			Ours: server.Keelson, Reference: server.Etcd,
			Note: " The control plane is kube-apiserver, kube-controller-manager and kube-scheduler; kwok plays the nodes. Each component may send 500 requests a second.",
			Excerpt: Excerpt{
				Servers:  []string{server.Etcd, server.Keelson},
				Measures: []string{"kube-pods.memory", "kube-pods.anonymous", "kube-pods.cpu", "kube-pods.written", "kube-pods.size", "kube-pods.restart"},
				Main:     []string{"kube-pods.memory", "kube-pods.anonymous", "kube-pods.size"},
			},
		},
		{
			Name: Disk, Marker: "bench-disk", Servers: server.DiskSpecs(bin, self), Loads: load.WayToDisk(), Floors: diskFloors(),
			Ours: server.Keelson, Reference: server.Etcd,
			Note: " Bytes are counted until the server has stopped, so they include deferred writes. At 20 puts a second, the bytes of a stop without puts are subtracted.",
			Excerpt: Excerpt{
				Servers: []string{server.Etcd, server.Keelson},
				Measures: []string{
					"create-100.rate", "create-100.p99", "create-1.rate", "delete-100.rate", "written-slow.put",
					"written-1.put", "written-100.put", "written-100.used", "lifecycle.created", "lifecycle.anonymous", "lifecycle.deleted",
				},
				Main: []string{"create-100.rate", "create-100.p99", "create-1.rate"},
			},
		},
		{
			Name: Start, Marker: "bench-start", Servers: server.StartSpecs(bin), Loads: load.Start(bin), Floors: startFloors(),
			Ours: server.KeelsonMemory, Reference: server.Etcd,
			Note: " A round's time to the first write is the median of 15 starts. The servers take turns start by start, and control plane by control plane. envtest runs etcd without fsync.",
			Excerpt: Excerpt{
				Servers:  []string{server.Etcd, server.Kine, server.Keelson, server.KeelsonMemory},
				Measures: []string{"start.write", "idle.memory", "idle.anonymous", "binary.stripped"},
			},
		},
		{
			Name: Objects, Marker: "bench-objects", Servers: server.LargeSpecs(bin), Loads: load.Objects(), Floors: objectFloors(),
			Ours: server.Keelson, Reference: server.Etcd,
			Note: " The store of 50,000 objects is filled once a round, and the server is restarted on it for each load.",
			Excerpt: Excerpt{
				Servers: []string{server.Etcd, server.Keelson},
				Measures: []string{
					"list-namespace.rate", "list-all.rate", "get-8k.rate", "update-8k.rate", "create-8k.rate",
					"put-500k.rate", "get-500k.rate", "watch-old.rate", "watch-open.rate", "lease-renew.rate",
				},
				Main: []string{"list-namespace.rate", "update-8k.rate", "get-500k.rate"},
			},
		},
		{
			Name: Backup, Marker: "bench-backup", Servers: server.BackupSpecs(bin), Loads: load.Backup(filepath.Join(bin, "kube-bench")), Floors: backupFloors(), Slow: true,
			Ours: server.KeelsonBackup, Reference: server.Keelson,
			Note: " Each row names its baseline. The backup is a directory on the store's disk. The two columns take turns run by run.",
			Excerpt: Excerpt{
				Servers: []string{server.Keelson, server.KeelsonBackup},
				Measures: []string{
					"create-text.rate", "vanish.time", "vanish.writes", "shipped.log", "shipped.all", "restore.takes", "restore.source",
					"at.serving", "at-list.takes", "at-list.peak",
				},
			},
		},
		{
			Name: Host, Marker: "bench-host", Servers: server.HostSpecs(bin), Loads: load.Host(), Floors: hostFloors(), Slow: true,
			Ours: server.HostPostgres, Reference: server.Etcd,
			Note: " The rate of creates is the median of three runs, in which the servers take turns.",
			Excerpt: Excerpt{
				Servers: []string{server.Etcd, server.Keelson, server.Host, server.KeelsonPostgres, server.HostPostgres},
				Measures: []string{
					"rest.memory", "rest.cpu", "thousand.connections", "thousand.memory", "thousand.cpu", "create-tls.rate",
					"neighbour.alone", "neighbour.writes", "neighbour.lists", "neighbour.watches", "neighbour.logins", "neighbour.worst",
					"neighbour.writes-rate", "neighbour.lists-rate", "neighbour.watches-rate", "neighbour.logins-rate",
				},
			},
		},
		{
			Name: Flash, Marker: "bench-flash", Servers: server.FlashSpecs(bin), Loads: load.Flash(filepath.Join(bin, "flash-bench")), Floors: flashFloors(), Slow: true,
			Ours: server.KeelsonRelaxed, Reference: server.Kine, Check: load.CheckLoopDevices,
			Note: " Each server has an idle control plane, and ext4 on a loop device. Relaxed mode saves its database about once an hour, which a shorter run misses. A clean stop has such a save.",
			Excerpt: Excerpt{
				Servers: []string{server.Etcd, server.Kine, server.Keelson, server.KeelsonRelaxed},
				Measures: []string{
					"flash.bytes", "flash.flushes", "flash.stop-bytes", "flash.stop-flushes",
					"flash.kube-apiserver", "flash.kube-controller-manager", "flash.kube-scheduler",
				},
			},
		},
		{
			Name: FlashKine, Marker: "bench-flash-kine", Servers: server.FlashKineSpecs(bin), Loads: load.Flash(filepath.Join(bin, "flash-bench")), Slow: true,
			Floors: []Floor{
				{Measure: "flash.cpu", Of: server.KeelsonKine, Against: server.Kine, Factor: 0.6},
				{Measure: "flash.wake-ups", Of: server.KeelsonKine, Against: server.Kine, Factor: 0.6},
				{Measure: "flash.bytes", Of: server.KeelsonKine, Against: server.Kine, Factor: 0.2},
			},
			Ours: server.KeelsonKine, Reference: server.Kine, Check: load.CheckLoopDevices,
			Note: " Each server has an idle control plane, and ext4 on a loop device.",
			Excerpt: Excerpt{
				Servers:  []string{server.Kine, server.KeelsonKine, server.KeelsonKineRelaxed, server.KeelsonRelaxed},
				Measures: []string{"flash.cpu", "flash.wake-ups", "flash.bytes", "flash.flushes", "flash.kube-controller-manager", "flash.kube-scheduler"},
			},
		},
		{
			Name: Rescue, Marker: "bench-rescue", Servers: server.RescueSpecs(bin), Loads: load.Rescue(), Slow: true,
			Floors: []Floor{{Measure: "rescue.serving", Of: server.KeelsonKine, Factor: 60}},
			Ours:   server.KeelsonKine, Reference: server.Kine, Check: load.CheckLoopDevices,
			Excerpt: Excerpt{
				Servers:  []string{server.Kine, server.KeelsonKine},
				Measures: []string{"rescue.before", "rescue.serving", "rescue.peak", "rescue.after"},
			},
		},
		farRaftTable(bin),
		farPostgresTable(bin),
		apiserverTable(APIServer, bin, server.Specs(bin, self), Excerpt{
			Servers: []string{server.Etcd, server.Kine, server.Keelson},
			Main:    []string{"apiserver.list-median", "apiserver.calm-get-median", "apiserver.calm-create-median"},
		}),
		apiserverTable(APIServerRaft, bin, server.RaftSpecs(bin), Excerpt{
			Servers: []string{server.EtcdRaft, server.KeelsonRaft},
			Main: []string{
				"apiserver.list-median", "apiserver.calm-get-median", "apiserver.calm-create-median",
				"apiserver.calm-create-p99", "apiserver.calm-event-p99",
			},
		}),
		{
			Name: Move, Marker: "bench-move", Servers: server.MoveSpecs(bin), Loads: load.Move(), Floors: moveFloors(),
			Ours: server.KeelsonFromEtcd,
			Note: " Each cluster has three members, and Postgres has two servers. The store is filled with values of 10 kB.",
			Excerpt: Excerpt{
				Servers: []string{server.KeelsonFromEtcd, server.KeelsonToPostgres},
				Measures: []string{
					"move.copy", "move.proof", "move.peak", "move.create-direct", "move.create-passed", "move.get-direct", "move.get-passed",
					"move.lag", "move.lag-p99", "move.pause", "move.fenced", "move.no-pause",
				},
			},
		},
		{
			Name: Millions, Marker: "bench-millions", Servers: server.LargeSpecs(bin), Loads: load.Millions(), Floors: millionsFloors(), OnRequest: true,
			Ours: server.Keelson, Reference: server.Etcd,
			Note: " The values have 200 bytes, and the store is compacted.",
			Excerpt: Excerpt{
				Servers:  []string{server.Etcd, server.Keelson},
				Measures: []string{"millions.serving", "millions.anonymous", "millions.snapshot"},
				Main:     []string{"millions.serving", "millions.anonymous", "millions.snapshot"},
			},
		},
		growthTable(bin),
	}
}

func growthTable(bin string) Table {
	t := Table{
		Name: Growth, Marker: "bench-growth", Servers: server.GrowthSpecs(bin), Loads: load.Growth(), Floors: growthFloors(), OnRequest: true, Slow: true,
		Ours: server.Keelson, Excerpt: Excerpt{Servers: []string{server.Keelson}},
	}
	for _, l := range t.Loads {
		for _, m := range l.Measures {
			if m.Title != "" {
				t.Excerpt.Measures = append(t.Excerpt.Measures, m.ID)
			}
		}
	}
	return t
}

package server

import (
	"cmp"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/keelson-io/keelson/test/kit/launch"
)

// The servers' names, as used on the command line and in the performance targets (report.Floor).
const (
	Etcd     = "etcd"
	KineFull = "kine-full"
	Kine     = "kine"
	Keelson  = "keelson"
	Null     = "null"
	Other    = "other" // the executable of the flag -against or -also

	KineMemory    = "kine-memory"
	KeelsonMemory = "keelson-memory"

	KinePostgres       = "kine-postgres"
	KinePostgresTuned  = "kine-postgres-120"
	KeelsonPostgres    = "keelson-postgres"
	KeelsonPostgresTwo = "keelson-postgres-two"

	EtcdRaft    = "etcd-raft"
	KeelsonRaft = "keelson-raft"

	KeelsonBackup  = "keelson-backup"
	KeelsonRelaxed = "keelson-relaxed"

	KeelsonKine        = "keelson-kine"
	KeelsonKineRelaxed = "keelson-kine-relaxed"

	KeelsonFromEtcd   = "keelson-from-etcd"
	KeelsonToPostgres = "keelson-to-postgres"
)

// Spec says how one server is started.
type Spec struct {
	// Name is the server's name on the command line and in results.
	Name string
	// Title is its name in tables.
	Title string
	// Binary is the absolute path of its executable.
	Binary string
	// Pprof is the flag that enables /debug/pprof on the client URL. It is empty if the server has no such flag.
	Pprof string
	// Processes is the number of processes that serve the same data, each on its own URL. 0 means one.
	Processes int
	// Raft means that the processes are the members of a cluster, each with its own data. See Options.Cluster.
	Raft bool
	// Postgres means that the data is in a PostgreSQL database, see Options.Database.
	Postgres bool
	// Host means that the process is "keelson host", which serves many stores.
	Host bool
	// Backup means that the server ships its log to the directory that BackupDir names.
	Backup bool
	// Relaxed means that the load "flash" starts the server with --sync=relaxed.
	Relaxed bool
	// AsKine means that the load "flash" starts Keelson with kine's command line.
	AsKine bool
	// Source is the server whose store the loads of the table "move" move to this one.
	Source *Spec
	// RoundTrip is the network's latency between the processes, and to Postgres. 0: no proxies are used.
	RoundTrip time.Duration
	// SyncDelay is added to each fsync and fdatasync.
	SyncDelay time.Duration
	// Env is added to the server's environment.
	Env []string
	// args returns the command line. The process runs in its data directory.
	args func(p ports, o Options) []string
}

// With returns a Spec with more flags.
func (s Spec) With(flags ...string) Spec {
	args := s.args
	s.args = func(p ports, o Options) []string { return append(args(p, o), flags...) }
	return s
}

// ports are a server's loopback addresses, as host:port.
type ports struct {
	client, peer string
	// farClient and farPeer are the proxies that the server advertises instead. They are empty without Spec.RoundTrip.
	farClient, farPeer string
}

// Specs lists the standalone servers in table order. bin is the directory of their binaries.
// self is the benchmark's executable, which acts as the null server when its first argument is "null".
func Specs(bin, self string) []Spec {
	return []Spec{
		{Name: Etcd, Title: "etcd 3.7.5", Binary: filepath.Join(bin, "etcd"), Pprof: "--enable-pprof", args: etcdArgs},
		{Name: KineFull, Title: "kine 0.18.0, FULL", Binary: filepath.Join(bin, "kine"), args: kineFullArgs},
		{Name: Kine, Title: "kine 0.18.0, defaults", Binary: filepath.Join(bin, "kine"), args: kineArgs},
		{Name: Keelson, Title: "Keelson", Binary: filepath.Join(bin, "keelson"), Pprof: "--enable-pprof", args: etcdArgs},
		{Name: Null, Title: "stores nothing", Binary: self, args: nullArgs},
	}
}

// DiskSpecs lists the same servers as Specs, except that it leaves out kine.
func DiskSpecs(bin, self string) []Spec {
	return slices.DeleteFunc(Specs(bin, self), func(s Spec) bool { return s.Name == Kine || s.Name == KineFull })
}

// etcdArgs returns the flags for etcd and Keelson. They set only names, addresses and paths.
func etcdArgs(p ports, o Options) []string {
	server := launch.Options{Name: "bench", DataDir: DataDir(o.Dir), Endpoint: p.client, PeerURL: "http://" + p.peer}
	if o.Cluster != nil {
		server.Name, server.InitialCluster = memberName(o.Member), o.Cluster.initial()
	}
	if p.farPeer != "" {
		server.InitialCluster = cmp.Or(server.InitialCluster, server.Name+"=http://"+p.farPeer)
		server.Flags = []string{"--initial-advertise-peer-urls=http://" + p.farPeer, "--advertise-client-urls=http://" + p.farClient}
	}
	return server.Args()
}

const largeQuota = "--quota-backend-bytes=17179869184"

// LargeSpecs lists the servers that are measured with several gigabytes of data. It raises their quota, because the default is too small.
func LargeSpecs(bin string) []Spec {
	args := func(p ports, o Options) []string { return append(etcdArgs(p, o), largeQuota) }
	return []Spec{
		{Name: Etcd, Title: "etcd 3.7.5", Binary: filepath.Join(bin, "etcd"), Pprof: "--enable-pprof", args: args},
		{Name: Keelson, Title: "Keelson", Binary: filepath.Join(bin, "keelson"), Pprof: "--enable-pprof", args: args},
	}
}

// GrowthSpecs lists only Keelson, with the flags of LargeSpecs.
func GrowthSpecs(bin string) []Spec {
	return slices.DeleteFunc(LargeSpecs(bin), func(s Spec) bool { return s.Name != Keelson })
}

// KubeSpecs lists the servers that are measured under a Kubernetes control plane. The program test/kube/cmd/kube-bench starts them.
func KubeSpecs(bin string) []Spec {
	return []Spec{
		{Name: Etcd, Title: "etcd 3.7.5", Binary: filepath.Join(bin, "etcd")},
		{Name: Keelson, Title: "Keelson", Binary: filepath.Join(bin, "keelson")},
	}
}

// FlashSpecs lists the servers that are measured on a loop device. The program test/kube/cmd/flash-bench starts them.
func FlashSpecs(bin string) []Spec {
	keelson := filepath.Join(bin, "keelson")
	return []Spec{
		{Name: Etcd, Title: "etcd 3.7.5", Binary: filepath.Join(bin, "etcd")},
		{Name: Kine, Title: "kine 0.18.0", Binary: filepath.Join(bin, "kine")},
		{Name: Keelson, Title: "Keelson strict", Binary: keelson},
		{Name: KeelsonRelaxed, Title: "Keelson relaxed", Binary: keelson, Relaxed: true},
	}
}

// FlashKineSpecs is like FlashSpecs, for a Keelson that also keeps kine's file current.
func FlashKineSpecs(bin string) []Spec {
	keelson := filepath.Join(bin, "keelson")
	return []Spec{
		{Name: Kine, Title: "kine 0.18.0", Binary: filepath.Join(bin, "kine")},
		{Name: KeelsonKine, Title: "keelson kine", Binary: keelson, AsKine: true},
		{Name: KeelsonKineRelaxed, Title: "keelson kine, relaxed", Binary: keelson, AsKine: true, Relaxed: true},
		{Name: KeelsonRelaxed, Title: "Keelson relaxed, without the file", Binary: keelson, Relaxed: true},
	}
}

// RescueSpecs lists kine, and Keelson with kine's command line.
func RescueSpecs(bin string) []Spec {
	asKine := func(p ports, o Options) []string { return append([]string{"kine"}, kineArgs(p, o)...) }
	return []Spec{
		{Name: Kine, Title: "kine 0.18.0", Binary: filepath.Join(bin, "kine"), args: kineArgs},
		{Name: KeelsonKine, Title: "keelson kine", Binary: filepath.Join(bin, "keelson"), args: asKine},
	}
}

// StartSpecs lists the servers whose startup is measured. Some keep their data on disk, and others in memory.
func StartSpecs(bin string) []Spec {
	kine, keelson := filepath.Join(bin, "kine"), filepath.Join(bin, "keelson")
	return []Spec{
		{Name: Etcd, Title: "etcd 3.7.5", Binary: filepath.Join(bin, "etcd"), args: etcdArgs},
		{Name: Kine, Title: "kine 0.18.0", Binary: kine, args: kineArgs},
		{Name: KineMemory, Title: "kine 0.18.0 in memory", Binary: kine, args: kineMemoryArgs},
		{Name: Keelson, Title: "Keelson", Binary: keelson, args: etcdArgs},
		// Use an environment variable instead of a flag, because envtest builds the command line itself.
		{Name: KeelsonMemory, Title: "Keelson in memory", Binary: keelson, Env: []string{"KEELSON_DATASTORE=memory:"}, args: etcdArgs},
	}
}

func kineMemoryArgs(p ports, o Options) []string {
	return append(kineArgs(p, o), "--endpoint=memory://")
}

// kineArgs returns flags that leave kine's storage at its default: SQLite in ./db/state.db with _synchronous=NORMAL.
func kineArgs(p ports, _ Options) []string {
	server := launch.Options{Syntax: launch.Kine, Endpoint: p.client}
	return server.Args()
}

// kineFullArgs uses kine's default SQLite parameters, except that commits are durable.
func kineFullArgs(p ports, o Options) []string {
	const params = "_journal_mode=WAL&_busy_timeout=30000&_synchronous=FULL&_txlock=immediate&_stmt_cache_size=20&cache=shared"
	return append(kineArgs(p, o), fmt.Sprintf("--endpoint=sqlite://./db/state.db?%s", params))
}

func nullArgs(p ports, _ Options) []string {
	return []string{"null", "-listen=" + p.client}
}

// PostgresSpecs lists the servers that keep their data in Postgres, in the order in which tables show them.
func PostgresSpecs(bin string) []Spec {
	kine, keelson := filepath.Join(bin, "kine"), filepath.Join(bin, "keelson")
	return []Spec{
		{Name: KinePostgres, Title: "kine 0.18.0, defaults", Binary: kine, Postgres: true, args: kinePostgresArgs},
		{Name: KinePostgresTuned, Title: "kine 0.18.0, 120 connections", Binary: kine, Postgres: true, args: kineTunedArgs},
		{Name: KeelsonPostgres, Title: "Keelson", Binary: keelson, Pprof: "--enable-pprof", Postgres: true, args: keelsonPostgresArgs},
		{Name: KeelsonPostgresTwo, Title: "Keelson, two servers", Binary: keelson, Pprof: "--enable-pprof", Postgres: true, Processes: 2, args: keelsonPostgresArgs},
	}
}

func keelsonPostgresArgs(p ports, o Options) []string {
	return append(etcdArgs(p, o), "--datastore="+o.Database)
}

// kineAtMost is the max_connections setting for Postgres. It is higher than the number of connections that kine opens by default.
// A lower limit is unsafe, because kine loses acknowledged writes when Postgres refuses a connection. In one such run, the benchmark
// found only 4,990 of 5,000 keys.
const kineAtMost = 400

// kinePostgresArgs keeps the defaults of kine's connection pool: no limit on open connections, but at most 20 idle ones.
// With 100 clients, kine therefore closes and reopens connections all the time.
func kinePostgresArgs(p ports, o Options) []string {
	return append(kineArgs(p, o), "--endpoint="+launch.KineEndpoint(o.Database))
}

// kineConnections is the connection limit that kineTunedArgs sets. With 100 clients, kine is fastest with 110 to 150 connections.
// The limit must be higher than the number of concurrent writers, or kine deadlocks. The reason is that each write needs two
// connections at once: one for an empty transaction and one for the insert.
const kineConnections = 120

func kineTunedArgs(p ports, o Options) []string {
	return append(kinePostgresArgs(p, o),
		fmt.Sprintf("--datastore-max-open-connections=%d", kineConnections),
		fmt.Sprintf("--datastore-max-idle-connections=%d", kineConnections))
}

const members = 3

// RaftSpecs lists the servers that keep their data in a cluster of three members, in the order in which tables show them.
func RaftSpecs(bin string) []Spec {
	etcd, keelson := filepath.Join(bin, "etcd"), filepath.Join(bin, "keelson")
	return []Spec{
		{Name: EtcdRaft, Title: "etcd 3.7.5", Binary: etcd, Pprof: "--enable-pprof", Raft: true, Processes: members, args: etcdArgs},
		{Name: KeelsonRaft, Title: "Keelson", Binary: keelson, Pprof: "--enable-pprof", Raft: true, Processes: members, args: etcdArgs},
	}
}

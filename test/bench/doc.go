// Command bench is the benchmark behind `make bench`.
//
// The benchmark runs each workload (called a load) on each server for several rounds. Every run gets a new process and data directory,
// except that the loads "restart" and "killed" reuse their data, and the loads on objects of 8 kB share one store in each round.
// The order of the servers changes every round. Before the first round, the servers' executables are evicted from the page cache,
// so that each server starts as it would after a boot.
//
// The results are shown in tables. A table lists the medians and the ratio of Keelson to etcd. It also says whether Keelson meets each
// performance target (called a floor). Tables are printed, and saved as JSON in .build/bench. A complete benchmark (see options.complete)
// also writes an excerpt of each table into two pages (see report.Excerpt). The main rows go to docs/reference/benchmarks.md, and the others
// to RESULTS.md. "The page" means both. It has no floors and no null server, and it shows each figure once.
// The text around its tables is written by hand.
//
// The binary's size and anonymous memory are reported, and have no floor.
//
// There are seventeen tables: kube-apiserver on one server and on three, single servers, servers on Postgres, clusters,
// a store of 4 GB, a Kubernetes control plane, the cost of durable writes, startup with an empty store, objects of real size, continuous
// backup, a host, the wear of flash, clusters and Postgres across a network, the move of a running store, and the rescue of a swollen kine.
// Each has its own servers, loads and floors. The tables of flash and of the rescue need root. Two more tables run only on request: "millions" and "growth".
//
// Each run on Postgres starts a new Postgres with durable commits. If two servers share that Postgres, each gets a part of the clients.
// A cluster is three local processes with etcd's default timeouts. A load is repeated if the leader changes unexpectedly.
//
//	bench -root ../..                                    all that the page shows
//	bench -root ../.. -all                               also the other loads and servers, which takes hours
//	bench -root ../.. -table postgres                    one complete table
//	bench -root ../.. -table raft -only failover -rounds 1
//	bench -root ../.. -only move-2gb -rounds 1           a standby copies 2 GB, and takes over
//	bench -root ../.. -only envtest -rounds 1            20 envtest control planes on each server
//	bench -root ../.. -keelson /tmp/other -only list     with another build of keelson
//	bench -root ../.. -table sqlite -only create-100,get-100 -keelson /tmp/new -against /tmp/old   two builds, in turns
//	bench -root ../.. -table far-raft -only leader-10ms -keelson /tmp/new -also /tmp/old          two builds and etcd, in turns
//	bench -root ../.. -scale 0.1 -rounds 1               a quick look
//	bench -root ../.. -only create-100 -servers etcd,keelson
//	bench -root ../.. -only list -servers keelson,keelson-postgres -profile /tmp/profiles
//
// `make kube-idle` measures a server's memory under kube-apiserver. It writes the figures to .build/bench/memory-kube.json,
// where report.Results.AddElsewhere reads them.
//
// # Reading the results
//
//   - A floor is marked ✓ if it is met, and ✗ if it is not. On a machine that shares its processors, the floors for 100 clients and for
//     processor time are met narrowly, and a run can miss them.
//   - "stores nothing" is the null server. It shows how much the client and gRPC cost.
//   - In a CPU profile of create-100, the commit loop with the index takes about 13 % of the server's time. Raft takes 9 %, SQLite 8 % and
//     the garbage collector 5 %. Most of the rest is gRPC and the network.
//   - One slow sync decides the longest put of the table "large". A disk can pause for 90 to 190 ms without Keelson, while another
//     process writes 3 GB in synced steps of 4 MiB.
//   - On a processor without SHA instructions, the sha256 of the large snapshot alone takes about 20 s.
//   - The minute of the load "kube-idle" has no save of the database. To include the saves, run kube-bench -idle=660s.
//     Its floor for written bytes needs direct I/O (see drivers/raft/DESIGN.md). Without that, each write syncs a block of 4 KiB.
//   - A binary that was just written is cached in larger pages, which raises the resident memory by about 10 MB.
//
// The subpackages are:
//
//	report      defines the tables and floors; imports packages load, server and stats
//	load        runs the loads; imports packages server and stats
//	server      manages processes
//	delay       imitates a network's latency
//	stats       does the arithmetic
//	nullserver  shows the upper limit of any server's speed
package main

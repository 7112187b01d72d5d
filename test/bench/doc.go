// Command bench is the benchmark behind `make bench`.
//
// The benchmark runs each workload (called a load) on each server for several rounds. Every run gets a new process and data directory,
// except that the loads "restart" and "killed" reuse their data. The order of the servers changes every round. Before the first round,
// the servers' executables are evicted from the page cache, so that each server starts as it would after a boot.
//
// The results are shown in tables. A table lists the medians and the ratio of Keelson to etcd. It also says whether Keelson meets each
// performance target (called a floor). Tables are printed, and saved as JSON in .build/bench. A complete benchmark (see options.complete)
// also writes each table into its page under docs/.
//
// There are seven tables: single servers, servers on Postgres, clusters, a store of 4 GB, a Kubernetes control plane,
// the cost of durable writes, and startup with an empty store. Each has its own servers, loads and floors.
//
// Each run on Postgres starts a new Postgres with durable commits. If two servers share that Postgres, each gets a part of the clients.
// A cluster is three local processes with etcd's default timeouts. A load is repeated if the leader changes unexpectedly.
//
//	bench -root ../..                                    everything
//	bench -root ../.. -table postgres                    one complete table
//	bench -root ../.. -table raft -only failover -rounds 1
//	bench -root ../.. -only envtest -rounds 1            20 envtest control planes on each server
//	bench -root ../.. -keelson /tmp/other -only list     with another build of keelson
//	bench -root ../.. -scale 0.1 -rounds 1               a quick look
//	bench -root ../.. -table disk -servers before,keelson   against the released version
//	bench -root ../.. -only create-100 -servers etcd,keelson
//	bench -root ../.. -only list -servers keelson,keelson-postgres -profile /tmp/profiles
//
// test/kube measures a server's memory under kube-apiserver. That test writes the figures to .build/bench/memory-kube.json,
// where report.Results.AddElsewhere reads them.
//
// The subpackages are:
//
//	report      defines the tables and floors; imports packages load, server and stats
//	load        runs the loads; imports packages server and stats
//	server      manages processes
//	stats       does the arithmetic
//	nullserver  shows the upper limit of any server's speed
package main

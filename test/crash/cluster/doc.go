// Package cluster injects faults into a cluster under load, and checks all responses.
//
// The servers are processes of any program with etcd's flags and API. Running etcd (-server etcd) validates the tests.
// Each member has its own network namespace on a shared bridge, so a test can drop its packets in either direction.
// The test process also runs in its own namespaces. So it leaves no server, network or mount behind, even if it is killed.
//
// A drill is one such test. Its clients send each request to exactly one member. Meanwhile the drill
//
//   - injects faults: kill -9, paused processes, one-way and two-way partitions, flapping or slow links, restarts,
//     leadership transfers, a full disk, clock jumps and membership changes;
//   - checks during each fault that the majority serves, and that the other members answer serializable reads;
//   - renews leases, which must not expire;
//   - watches all keys on every member.
//
// A fault lasts until its effect is seen, such as a new leader or a write by the majority. At the end, package history checks
// the history in revision order, and package linear checks linearizability. The members' hashes and member lists must agree.
// [goesBack] checks that a running member's revision never decreases.
//
// [TestClocks] needs servers built with the patched package time of cmd/clock. Go reads the time without the C library,
// so one process's wall clock cannot be changed from outside.
package cluster

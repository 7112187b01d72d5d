// Package cluster runs a few drills with real processes. They have what the simulator (test/sim) lacks: signals, the kernel's network,
// and the real clock.
//
// A server can be any program with etcd's flags and API. A run against etcd (-server etcd) validates the tests themselves.
// Each member runs on a host of package lab, so a test can drop a member's packets in either direction.
//
// Each test run is called a drill. Its clients (the load) send each request to exactly one member. Meanwhile the drill
//
//   - injects faults: kill -9, SIGSTOP, partitions, restarts, a full disk, clock jumps and membership changes;
//   - checks that a remaining majority keeps serving, and that a member that is cut off answers serializable reads;
//   - renews leases, which must not expire;
//   - watches all keys on every member.
//
// A fault lasts until its effect is seen, such as a new leader or a write by the majority. At the end, history.Check checks
// the responses in revision order, and linear.Check checks linearizability. The members' hashes and member lists must agree.
// [goesBack] checks that a running member's revision never decreases.
//
// [TestClocks] needs servers whose wall clock can be set: see package test/kit/clock.
package cluster

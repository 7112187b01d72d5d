// Package server assembles one node from the driver, the store, the watch hub, the lessor, the compactor and the API.
//
// Read node.go first: it opens the parts. run.go runs and stops them. group.go describes the other servers of the store.
//
// # The path of a write
//
//  1. In package etcdv3, Server.unary receives the call. Server.route (etcdv3/forward.go) asks leaderFinder for the leader.
//  2. A follower sends the request to the leader's peer port with remoteLeader.Answer (forward.go in this package).
//     There service.Answer (peers.go) passes the request to [etcdv3.Server.Answer].
//  3. On the leader, a handler such as kvServer.Put checks the request and calls [sqllog.Store.Do].
//  4. The commit loop, [sqllog.Store.Run], evaluates a batch of requests with [mvcc.Evaluate].
//  5. [raft.Log.Append] in drivers/raft returns when a majority has persisted the batch. See drivers/raft/DESIGN.md.
//  6. The leader answers. A follower first waits in [sqllog.Store.Await] until it has applied the write itself.
//
// Servers on Postgres forward nothing: each runs steps 3 and 4 itself, and appends through drivers/postgres.
//
// # Members that differ
//
// Every ten seconds the leader compares the members' hashes of all commands up to a common position. Every --corrupt-check-time the
// leader compares the databases, using etcd's HashKV. The feature gate CompactHashCheck adds such a comparison after compactions.
//
// A member that differs from a majority of the voters gets the CORRUPT alarm. If no majority agrees, the alarm names member 0, which
// means all members. With the gate InitialCorruptCheck, a member refuses to start if its database differs from another member's.
//
// In etcd, any CORRUPT alarm makes all members refuse writes. In Keelson, only the members named in the alarm refuse writes.
// Those members also refuse reads and watches, and give up leadership.
// Keelson checks the leader like any member, but etcd's periodic check trusts the leader.
package server

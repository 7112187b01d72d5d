// Package store assembles one etcd from a log: its index, watch hub, lessor, compactor and gRPC services.
//
// A store is given its log, and must not know flags, sockets or the files of a data directory. It uses no global state, so one
// process may run many. Read store.go first: it opens the parts. run.go runs and stops them. group.go describes the other servers
// of the store.
//
// # The path of a write
//
//  1. In package etcdv3, Server.unary receives the call. Server.route (etcdv3/forward.go) asks the cluster for the leader.
//  2. A follower sends the request to the leader's peer port with remoteLeader.Answer (cluster/forward.go).
//     There service.Answer (cluster/peers.go) passes the request to [etcdv3.Server.Answer].
//  3. On the leader, a handler such as kvServer.Put checks the request and calls [sqllog.Store.Do].
//  4. The commit loop, [sqllog.Store.Run], evaluates a batch of requests with [mvcc.Evaluate].
//  5. [raft.Log.Append] in drivers/raft returns when a majority has persisted the batch. See drivers/raft/DESIGN.md.
//  6. The leader answers. A follower first waits in [sqllog.Store.Await] until it has applied the write itself.
//
// Servers on Postgres forward nothing: each runs steps 3 and 4 itself, and appends through drivers/postgres.
package store

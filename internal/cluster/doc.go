// Package cluster makes a server a member of a Raft cluster. It keeps Raft's configuration and the connections in line with the members
// in the log, forwards requests to the leader, and serves the peer port. Package start decides how a server becomes a member.
//
// Read cluster.go first: it opens the log and starts Raft. group.go has what the store calls. The package must not know the clients'
// sockets. flags.go has all the flags that it reads. waiter.go serves and asks for a server that is no running member.
//
// Two flags add to a plain member (see kind). With --peers a manager follows the rules of package selfmanage: see manager.go. With --witness
// a pair lets one of two members go on alone: see pair.go and drivers/raft/PAIR.md. Without its flag each is nil, and a reader can skip it.
//
// # Members that differ
//
// Every ten seconds the leader compares the members' hashes of all commands up to a common position. Every --corrupt-check-time the
// leader compares the databases, using etcd's HashKV. The feature gate CompactHashCheck adds such a comparison after compactions.
//
// A member that differs from a majority of the voters gets the CORRUPT alarm. If no majority agrees, the alarm names member 0, which
// means all members. With the gate InitialCorruptCheck, a member refuses to start if its database differs from another member's.
// A member that already has the alarm causes no alarm for all members. It blocks another member's start only as part of a majority.
// A member that the leader ignores because its log has diverged is not compared. The condition rival_cluster reports it instead.
//
// In etcd, any CORRUPT alarm makes all members refuse writes. In Keelson, only the members named in the alarm refuse writes.
// Those members also refuse reads and watches, and give up leadership.
// Keelson checks the leader like any member, but etcd's periodic check trusts the leader.
package cluster

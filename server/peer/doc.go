// Package peer connects the members of a cluster. It has the service on each member's peer port, and the client for that service.
// The package must not know what the messages mean, or where rows and leases come from.
//
// A member opens three connections to each other member:
//
//   - "appends" carries every MsgApp, and any other Raft message with entries. Even an empty MsgApp uses this connection, because
//     the follower would reject it if it arrived before earlier MsgApps.
//   - "control" carries the other Raft messages, so that a heartbeat does not wait behind megabytes of entries.
//   - "calls" carries forwarded etcd requests, database copies and lease renewals.
//
// On each connection, Raft messages flow one way. Every second the receiver sends back a pulse, an empty keep-alive message.
// The sender closes a connection after five seconds of silence. gRPC's own pings would need fifteen seconds to detect the failure.
// Messages that cannot be sent soon are dropped and reported, because Raft repairs losses and old messages are useless.
// An optional Counter records bytes, dropped messages and round trip times.
//
// Only the "control" connection dials a member that is down. The other two dial only after the member has answered (see presence).
// The reason for an outage is logged once a minute, with the same messages as in etcd (see healthLog).
//
// When a member's URLs change, the old connections are used until they break. A member that is down during the change misses it.
// After restarting, it would send its replies to the old URLs and never catch up. So each member announces its own URLs on the "calls"
// connection, together with the log position at which they were set.
//
// Every call names its cluster, sender and recipient (see caller). A call also carries the origin, an ID of the cluster's initial log.
// If the sender is a founding member without any Raft entry, the call carries that fact too. The receiver's Guard refuses a call whose
// metadata contradicts what the receiver knows. This protects against mistakes, such as an address that now belongs to another cluster.
// Only TLS authenticates: without client certificates a caller can claim to be any member, as in etcd.
//
// A member exchanges no Raft messages with one that runs a release before 0.6 (version.go).
//
// A checksum covers the Raft entries of each message (see entriesChecksum). The Guard drops a message that fails it, and ends the stream.
//
// Invariants:
//
//  1. Send holds locks only briefly, and never waits for the network.
//  2. The messages of one connection arrive in order, without gaps until the stream ends.
//  3. Send, SetPeers and Conn never run a reporting callback. One goroutine of the Network runs those callbacks, one at a time.
//  4. Close stops all goroutines of the Network. Close waits for them, except for the goroutines that forward calls.
package peer

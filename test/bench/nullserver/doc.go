// Package nullserver is a minimal in-memory server with the parts of etcd's KV, Watch and Lease services that the loads use.
// Its only costs are the client, gRPC and protobuf, so its speed is an upper bound on the speed of any real server.
//
// Revisions, counts, order and prev_kv are correct, so the loads' checks pass. There is no history and no deletion.
// The only error is Unimplemented. An event is encoded when it is written, and all watchers share the bytes.
//
// Concurrency: each write holds the store's mutex while it queues its event, so events are in revision order.
// Range requests hold the read lock. Each watch stream has a goroutine that sends the queued events in batches.
package nullserver

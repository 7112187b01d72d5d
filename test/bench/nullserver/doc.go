// Package nullserver is a minimal in-memory server with the parts of etcd's KV, Watch and Lease services that the loads use.
// Its speed is an upper limit for any real server, because it has only the costs of the client, gRPC and protobuf.
//
// Revisions, counts, order and prev_kv are correct, so the loads' checks pass. There is no history and no deletion.
// The only error is Unimplemented. An event is encoded when it is written, and all watchers share the bytes.
//
// Concurrency: writes queue their events while they hold the store's mutex, so events are in revision order.
// Ranges hold the read lock. Each watch stream has a goroutine that sends the queued events in batches.
package nullserver

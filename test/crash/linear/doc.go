// Package linear uses porcupine to check that a recorded history is linearizable. That means the requests have an order
// in which a single, sequential etcd would give the same answers. Each request must take effect between its call and return.
//
// The model is etcd's whole state: the revision, the keys with their metadata, the leases and the compact revision.
// Each change gets the next revision, and each response header carries the current revision. So porcupine has few orders
// to try, and can check tens of thousands of requests without splitting the history by key.
//
// An unanswered request may have taken effect at any time after its call, or never:
//
//   - A write may have created any revision whose events match the write. Revisions created by answered requests are excluded.
//     If no revision matches, the write had no effect. This is certain, because a watcher has recorded every event.
//   - A lease grant, revocation or compaction can take effect without an event. The model marks such a request as possibly done,
//     until a later answer shows whether it took effect. This loses no precision, because nothing else depends on these requests.
//   - A read is ignored.
//
// Like etcd, a server fills in the header of a lease or compaction response after executing the request.
// The revision may have risen in between, so the model treats the header as a separate read of the revision.
// Watches and serializable (possibly stale) reads are checked by history.Check instead.
//
// The check uses only the recorded data.
package linear

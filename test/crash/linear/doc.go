// Package linear uses porcupine to check that a recorded history is linearizable. That means the requests have an order
// in which a single, sequential etcd would give the same answers. Each request must take effect between its call and return.
//
// The model is etcd's whole state: the revision, the keys with their metadata, the leases and the compact revision.
// Each change gets the next revision, and each response header carries the current one. So the search has few choices,
// and checks tens of thousands of requests without partitioning them.
//
// An unanswered request may have taken effect at any time after its call, or never:
//
//   - A write may have created any revision that matches its effect and that no answered request created. If there is no such
//     revision, the write had no effect, because the watch covers the whole history.
//   - A grant, revocation or compaction may leave no event. The state marks it as possibly done until an answer
//     shows whether it was done. This loses no precision, because nothing else depends on these requests.
//   - A read is ignored.
//
// Like etcd, a server fills in the header of a lease or compaction response after it has executed the request. So that
// header counts as a separate read of the revision. Package history checks watches, and serializable reads, which may be stale.
//
// The check uses only the recorded data.
package linear

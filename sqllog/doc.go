// Package sqllog is the store: a log, an index over it, and a loop that commits.
//
// See loop.go and pipeline.go for the commit loop, scrubber.go for scrubbing, and holds.go for what delays it. Other parts of a server learn of changes
// through an [Observer]. [Store.Changes] and [Store.Rewound] read the history in the log, including compacted revisions. [Store.Extent]
// returns the revision from which that history is complete.
//
// # Invariants
//
// The numbers refer to DESIGN.md.
//
//	I10 An acknowledged write is durable. Each result was true at some moment while its request was in progress. The store responds
//	    after it has appended the batch. If there is nothing to append, the store first checks with ReadIndex that the index is current.
//	I13 The published index changes only in the commit loop, and only as a result of entries in the log.
//	I14 A scrub is invisible to clients. holds.go and scrubber.go say what may be scrubbed, and when.
//	I15 Each commit is published once, whole, and in order.
//
// The index advances only after an append is durable, and the revision in response headers advances after the index. So
// readers see only durable data. [Options.Relaxed] changes that, and I10: see RELAXED.md.
//
// # Values
//
// The index holds the log positions of values, not the values themselves. Values for a response are fetched from the log outside the
// commit loop, through a bounded [Cache], which several stores may share.
// [Store.Prune] waits for running reads before it scrubs (deletes entries from the log), so those reads find their values. If a value is
// gone anyway, a read of the current revision is retried, and a read of an older revision returns ErrCompacted.
// A damaged value fails only the requests that need it (damage.go). [Store.Patrol] looks for such values (patrol.go).
//
// # Concurrency
//
// Store.Run is called once, and is the only goroutine that appends. All other methods are safe for concurrent use.
package sqllog

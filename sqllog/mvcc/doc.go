// Package mvcc implements etcd's data model: the index over the log, the evaluation of requests, and the encoding of entries.
//
// Evaluation is pure: it uses no I/O, clock, randomness or goroutine. Nondeterministic inputs are part of the request. Values
// are read through a function that the caller supplies. The package knows nothing of SQL or gRPC; it uses etcd's protobuf messages
// only as data.
//
// # Data
//
// An [Index] is an immutable snapshot of the state at one position of the log. It holds each key's versions since the last
// compaction, and the leases, alarms, quotas, members, users and roles. A [Builder] makes the next index, which shares all unchanged
// parts. [Evaluate] turns requests into log entries and results. [Builder.Load] applies entries read from the log. Both change the index
// through the same functions. A [Loader] builds the index of a whole log in bulk.
//
// # Invariants
//
//	I2  The main revision rises by 1 with each request that changes a key. The first change has revision 2.
//	I3  Within a main revision, sub revisions count from 0.
//	I4  A key's create_revision is the revision of the put that created the key.
//	    The key's version is 1 at that put, and rises by 1 with each later put.
//	I6  A read at revision r sees exactly the state at r, for every r from the compact revision to the current one.
//	I9  The result of an evaluation depends only on its arguments.
//	I11 The auth revision rises by 1 with each request that changes users or roles, or turns authentication off.
//	    The first such request has auth revision 2. The entries of each such request carry its auth revision.
//	    The newest of them is never scrubbed, even if it is a removal. So a scrubbed log still loads with the right auth revision.
//	I12 A removed member never comes back: the entry of its removal stays. All members belong to one cluster.
//	    At least one member votes, no two share a peer URL, and at most one is the founder.
//	I14 Scrubbing (the removal of unneeded entries from the log and the index) is invisible to clients.
//
// quota.go has the rules of quotas.
//
// # Concurrency
//
// An Index is safe for concurrent use. A Builder is not.
package mvcc

// Package repair repairs the files of a stopped server. It is the command keelson repair, without flags and printing.
//
// A repair has four steps:
//
//  1. The drivers salvage what they can read.
//  2. A plan fills the holes from the Raft log and from a source, which is a backup. It then decides what to do about the rest.
//  3. The plan's rows are written to new files, and checked.
//  4. The new files replace the old ones.
//
// # Promises
//
//   - Without Options.Apply no byte of the store changes.
//   - No data are invented. A row is kept only if a checksum, the Raft log or a source of the same store confirms it. The exception is a
//     row that an older Keelson wrote without checksums.
//   - Every difference between the store as it was written and the repaired store is covered by an Item of the report.
//   - If the current state may differ, the revision is raised and compacted. So every client that watches must list again.
//   - A loss never gives anybody more permissions than the surviving entries prove.
//   - A member of a cluster is repaired only if nothing is lost, and it keeps its Raft log.
//   - After a kill at any moment the store has its old files, or its new ones, or it refuses to start until the next repair has ended
//     the exchange. The old files are never deleted.
//
// A log in Postgres gets only the repairs that change no more than damaged values. See [Datastore].
//
// A repair uses one goroutine. It needs memory for the metas of all rows, and for the Raft log.
package repair

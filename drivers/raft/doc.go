// Package raft is a driver that keeps the log on the members of a cluster, each with a copy in an SQLite file of its own, by Raft (Ongaro and
// Ousterhout, "In Search of an Understandable Consensus Algorithm"). A single server is the only member of its cluster. It takes the same way as any other, and waits for nobody.
//
// An append is a command in Raft's log: a batch, and the end of the log that its author has seen. When it is agreed on, every member's state machine compares that end
// with its own and appends the batch or does nothing: on every member alike. A batch that was decided on in a
// term of this server's lead is proposed in that one or not at all.
//
// What is agreed on is first in memory, in the tail, and so can be read at once. It goes to the database in the background, many batches
// in one transaction, and the database goes to its disk later still. It is durable before that, in the Raft logs of a majority (internal/wal), which are synced before
// anything is acknowledged.
//
// # The way of a write
//
//  1. Log.Append checks the batch, and node.append proposes it.
//  2. node.persist syncs it in the Raft log.
//  3. node.applyCommand adds it to the tail when it is agreed on, and Append returns.
//  4. Log.flusher moves the tail into the database, which saves it later.
//  5. node.cut removes the saved entries from the Raft log.
//
// # Words
//
//   - persist: write and sync the Raft log.
//   - flush: move batches from the tail into the database, which keeps them in memory.
//   - save: write the database to its file. The database decides when. The flusher also asks for it, when it has waited long.
//   - mark: the Raft entry that a batch came with. It is stored in the database.
//   - marker: Raft's snapshot, without data. The Raft log is not needed before it.
//   - alone: there is no other member. The only voter may still have learners.
//
// # Invariants
//
// R1. The database is a prefix of the log, whole batches, in memory as on its disk. Its last row says with which entry of Raft's log it came (its mark), in the same transaction.
//
// R2. Raft's log on disk begins no later than after what the database has on its disk: it is cut only behind a marker, and a marker is made only of that (Saved). Before the first
// write is acknowledged the database on disk has a mark, so a Raft log that is missing is noticed.
//
// R3. The author of a command has seen the end that it names, so a command comes in Raft's log after the one that made that end. So
// whatever is applied again after a start changes nothing: the end it names lies before the file's.
//
// R4. The tail follows the file without a gap, and what it has is committed.
//
// R5. Nothing that is on disk in Raft's log is told to others before it is; but for the leader's own entries, which are counted for it only when they are.
//
// R6. A copy of another member's file may be of a later state than the marker that it is installed with, never of an earlier one. It takes the file's place before Raft's
// log is cut: after a crash between the two the file is ahead, which R3 allows.
//
// R7. A scrub removes entries of this member's file alone. It never runs while the file is copied or loaded, and is refused if the file has been replaced since its
// caller has read it (Epoch).
//
// R8. Members of one cluster have begun with the same log, which their identities tell (Origin). A founder without an entry of its own is one that has never told anybody where its
// clients reach it (Unbegun). Both are for those who connect the members to see to.
//
// # Reads
//
// ReadIndex asks a majority whether it still follows this leader, once for all who wait (thesis, 6.4), and answers when what the leader had
// committed when the question came is applied here. A member that asks says in what term: with the leader of that term it may be a majority by itself, and
// then nobody else is asked. No clock is trusted, so it holds for a server that was stopped and goes on.
package raft

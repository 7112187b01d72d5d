// Package raft is a driver that replicates the log with Raft (Ongaro and Ousterhout, "In Search of an Understandable Consensus
// Algorithm"). Each member has its own SQLite database. A single server is a cluster of one member.
//
// # Words
//
//   - log: the sequence of batches that package drivers defines. It is addressed by position. The database and the tail store it.
//   - Raft log: Raft's write-ahead log (internal/wal). It is addressed by index. This package never calls it just "the log".
//   - command: the payload of a Raft entry. It contains a batch and the expected end of the log, where the batch is to be appended.
//   - tail: the newest committed batches, in memory.
//   - loop: the goroutine that drives Raft (node.run).
//   - persist: write and sync the Raft log.
//   - flush: move batches from the tail into the database, which keeps them in memory.
//   - save: write the database to its file. The database decides when. Log.flusher also asks for a save after a delay.
//   - mark: the index and term of a batch's Raft entry, and the hash of the log. The database stores the mark.
//   - marker: Raft's snapshot. It has none of the database's rows. The Raft entries up to the marker may be removed.
//   - cut: shorten the Raft log by removing its entries up to the marker.
//   - copy: the rows of the database, which a member fetches from another member (copy.go).
//   - hold: pause saves and cuts while another program, such as cp, reads the data directory (disk.go).
//   - alone: the cluster has no other member, not even a learner. In contrast, "only voter" means that there may be learners.
//
// # The path of a write
//
// Append is called by sqllog's commit loop on the leader. Followers forward their clients' requests to the leader
// (server/etcdv3/forward.go). For the path of a read, see reads.go.
//
//  1. Log.Append or Log.Submit checks the batch, and node.propose proposes it. If Batch.Term is set, the batch is proposed only in that term.
//  2. node.persist syncs the command to the Raft log. Once a majority has done so, the command is committed and durable.
//  3. node.applyCommand adds the batch to the tail if the log ends where the command expects. Otherwise the command is skipped. All
//     members decide alike. Readers now see the batch, and Append returns. The very first batch is an exception: Append returns only
//     after that batch is saved (R2).
//  4. Log.flusher moves the tail into the database, many batches in one transaction. The database is saved later, normally
//     within six minutes: the batch waits at most flushDelay for the flush, and then at most 30 seconds for the save.
//  5. node.cut removes the saved entries from the Raft log.
//
// # Invariants
//
// R1. The database is a prefix of the log and has only whole batches, both in memory and on disk. Its last row has a mark, written
// in the same transaction.
//
// R2. There is no gap between the saved database and the Raft log. The Raft log is cut only up to a marker, and a marker covers only
// saved batches. A mark is saved before the first write is acknowledged. So a later start can detect a lost Raft log:
// the mark proves that a Raft log existed.
//
// R3. Applying a command is idempotent. Each command specifies where the log must end before its batch is appended. When the command is
// first applied, the member's log has already reached that position. Afterwards the log extends beyond that position. So on a replay the
// log no longer ends where the command expects, and the command is skipped. The database may thus be ahead of the Raft log. If an entry of
// a later term is then committed in the place of one that the database has, the member fails with drivers.ErrDiverged.
//
// R4. There is no gap between the database and the tail. The tail has only committed batches, except under R10.
//
// R5. A member persists its entries, term and vote before it sends a message that depends on them. The one exception is the leader,
// which sends new entries while it persists them. It counts itself towards the majority only after its own sync.
//
// R6. A member that is far behind fetches a copy of another member's database, and installs the copy together with a marker. The copy
// may be newer than the marker, but never older. The copy replaces the database before the Raft log is reset. A crash in between
// leaves the database ahead of the Raft log. That is safe, because commands that the database already has are skipped (R3).
//
// R7. A scrub changes only this member's database, and never runs during ServeCopy or Load. A scrub is refused if the database was
// replaced after the caller read it (Epoch).
//
// R8. All members of a cluster start from the same log, and so have the same Identity.Origin. A founding member publishes its client
// URLs only after it has applied its first Raft entry. So if a member has published its URLs but still awaits that entry, it has lost
// its data. The network (server/peer) must refuse such a member, and also any member with a different Origin. This package only
// reports Origin and AwaitsFirstEntry.
//
// R9. A damaged row is replaced only with the committed entry of the same position, and only if that passes its checksums. A member
// makes the checksums when a batch enters the tail, and they stay with the row in copies. Serving rows for healing never heals.
//
// R10. A single server may end its tail with batches that are not committed yet (single.go). They are proposed in their order, with no
// other command between them. They are never refused after a failed write, and never flushed before they are committed.
//
// R11. A copy is installed only if it continues this member's log. It must not have another batch where that log ends, and the CopyJudge
// must miss no write in it. Otherwise the member keeps its database, and fails with drivers.ErrDiverged. Entries that it does not know to be
// committed do not count, such as its last ones after a crash: a healthy former leader has such entries too.
//
// R12. The note in recover.go names only committed entries. If another entry is committed in the place of one, the member records
// the loss before it lowers the note. So a crash records nothing, and neither does a loss that the leader makes up for.
// The only voter serves reads before it commits anything, so Start looks for a loss. A note that cannot be written is retried at each commit.
//
// R13. A command expects an end that the leader's log has, or the end of the previous command, if that one is sure. A command is sure if no
// member can skip it: the leader had applied all earlier commands and an entry of its term, or it follows a sure command of the same term.
// Raft commits an entry only with all earlier ones. So no member ever meets a command whose predecessor is missing.
//
// PAIR.md has the rules by which one of two members may go on alone.
package raft

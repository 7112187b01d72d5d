// Package loss records in a shared log that the log has lost acknowledged writes, until an operator accepts that.
//
// Only a server that has seen the lost entries can know of them. It is the detector, and it leaves a mark for the others.
//
//   - L1. The mark is an entry of the log: a CORRUPT alarm whose member ID holds the highest revision that the detector has seen. So it
//     needs no table or privilege, every later append has seen it, and servers that do not know it refuse requests too.
//   - L2. A detector marks only a log that lacks what it has seen, and checks that while no other server can append. The batch shows
//     that until it is scrubbed, and the lineage from then on.
//   - L3. A loss is settled once the log's revision was raised above the detector's, by Accept, by a restore, or by a server whose backup shows
//     the loss and that reports buried_writes. So a late detector does not stop the store again. A standby keeps its revision, and has
//     the raised one in its record instead.
//   - L4. Accept raises the revision, compacts there and removes the marks in one batch.
//   - L5. An empty log is never marked. It may be a dump that is still being read in.
//   - L6. The log records the database in which it lies (mvcc.Home). A server that starts in another one, and remembers nothing, raises
//     the revision. That raise settles no loss: nobody has reported one, so a detector still marks the log.
//
// The package knows no SQL, flag or running server. Its functions may run beside a store that has the same log open and does not append.
package loss

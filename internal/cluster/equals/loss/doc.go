// Package loss records in a shared log that the log has lost acknowledged writes, until an operator accepts that.
//
// Only a server that has seen the lost entries can know of them. It is the detector, and it leaves a mark for the others.
//
// The mark is an entry of the log: a CORRUPT alarm whose member ID holds the highest revision that the detector has seen. So it needs no
// table or privilege, every later append has seen it, and servers that do not know it refuse requests too. [Detector.MarkIfLost] writes
// the mark, and [Accept] removes it.
//
// The log also records the database in which it lies (mvcc.Home). A server that starts in another one, and remembers nothing, raises the
// revision. That raise settles no loss: nobody has reported one, so a detector still marks the log.
//
// The package knows no SQL, flag or running server. Its functions may run beside a store that has the same log open and does not append.
package loss

// Package audit gathers the evidence for the promise that a store can be restored. An [Auditor] watches one kind of backup.
//
// A destination cannot show what was deleted from it. So the store's log has an inventory of each backup, which all servers share.
// The package must not know the flags, or how the store is replicated.
//
// # Invariants
//
//	AU1  With full effort, the promise rests on a listing that began after the question. The code of a plain restore judges it.
//	AU2  The inventory has only what a listing has shown, or this server has uploaded. It is compared only with later listings.
//	AU3  A moment is lost if the inventory has it, the destination lacks it, and this store's retention would still keep it. So no
//	     server has to announce a removal. A damaged file counts as missing. Older moments that only rule SH9 keeps do not count:
//	     an accepted timeline expires together with its note, which looks the same as a deletion.
//	AU4  The inventory takes no new moments while any are lost. So the loss ends when the former destination is back, or is accepted.
//	AU5  The growth of a chain alone writes nothing to the log.
//	AU6  An Auditor removes no backup. It asks the Shipper or the Runner for each repair.
//	AU7  A file that keelson backup verify has marked is damaged until that command removes the mark. It sees more than a server's reads.
//	     The mark counts as a loss, even if other files have all its moments. A mark of a difference from the server lasts likewise.
//	     So does a mark of a break in a chain. Whatever makes that command fail can thus be accepted.
//	     The server records accepted damage in the destination, file by file, because a restore or that command has no inventory.
//	AU8  A server that is not in charge proves that it could take over: it finds the leader's backup, writes there, and can encrypt.
//
// # Concurrency
//
// The methods of an Auditor are safe for concurrent use. One look at the destination runs at a time, in a goroutine of its own.
// Nothing waits for a look that hangs.
package audit

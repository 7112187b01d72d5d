// Package audit gathers the evidence for the promise that a store can be restored. An [Auditor] watches one kind of backup: the
// continuous backup, or the scheduled snapshots. The package must not know the flags, or how the store is replicated.
//
// # Checks
//
// A check lists the destination, and compares the listing with the inventory. A question with light effort gets the result of the last
// check, which has run in the background. A question with full effort starts a new check. That check also reads a sample of the files,
// tests a write, and asks the code of a plain restore whether it would refuse the backup.
//
// An Auditor removes no backup. If a new upload would help, it asks the Shipper or the Runner for one, and lists the destination again.
// It writes only the probe that tests a write, the marks of accepted damage, and the inventory.
//
// A server that is not in charge proves that it could take over: it finds the leader's backup, writes there, and can encrypt.
//
// # The inventory
//
// A destination cannot show what was deleted from it. So the store's log has an inventory of each backup, which all servers share. It has
// only what a listing has shown, or what this server has uploaded.
//
// A moment is lost if the inventory has it, the destination lacks it, and this store's retention would still keep it. So no server has
// to announce a removal. A damaged file counts as missing. Older moments do not count, even if they are kept for another server or as
// buried writes. Such a timeline expires together with the note that accepts it, and that looks the same as a deletion.
//
// The inventory takes no new moments while any are lost. So the loss is reported until the files are back, or an operator accepts it.
//
// # Damage
//
// keelson backup verify reads every byte, so it finds more than a server's samples do. It leaves a mark for each damaged file, for each
// break in a chain, and for a difference from the server. The fault holds until that command removes the mark. A marked file or break
// counts as a loss, even if other files have all its moments. So an operator can accept whatever makes that command fail.
//
// The server records accepted damage in the destination, file by file, because a restore and that command have no inventory.
//
// # Concurrency
//
// The methods of an Auditor are safe for concurrent use. One check runs at a time, in a goroutine of its own. Nothing waits for a check
// that hangs.
package audit

// Package sqlite stores a log in an SQLite file.
//
// An append commits to memory, and a save writes the changes to the file. By default Append saves before it returns. A Lazy
// log saves later, in bulk. Lazy is for callers that keep the same entries in a durable log of their own:
//
//	l, err := sqlite.Open(ctx, sqlite.Options{Path: path, Lazy: true})
//	go l.Run(ctx)                     // saves in the background
//	err = l.AppendAll(ctx, end, rows) // visible at once
//	end, mark := l.Saved()            // the caller may drop its own entries up to here
//
// A batch may carry an opaque [Mark]. Rows, Copy and Swap replicate a log to another server. DESIGN.md has the reasons and
// the measurements. SAVE.md explains each possible crash.
//
// # The file
//
// Only one Log in one process has the file open (flock, and SQLite's exclusive lock). So the end of the log is known without a query.
// A new file appears at the log's path only when it is complete. Its header identifies it as a Keelson log.
//
// # Saves
//
// SQLite runs in WAL mode, with the write-ahead log (WAL) in memory. Only a save writes the database file; SQLite does not.
// These rules let the file survive a crash at any moment:
//
//   - Before a save overwrites a page in use, the old content is in the journal. The journal and its directory entry are durable by then.
//   - A write or a truncation can destroy each block of 4 KiB that it touches, until it is synced. So a block of the database is
//     touched only while a durable journal has all pages in use of that block. A block of the journal is never touched again once the
//     database depends on it.
//   - Before a journal is created, the log's directory entry is durable. If the log has replaced an older file, the removal of the
//     old journal is also durable by then. Otherwise a crash could leave a journal beside a file to which it does not belong.
//   - SQLite may reset the WAL only after a save has succeeded. Until then, each save writes the whole WAL.
//   - A save writes its stamp (a sequence number) twice: first into the file's trailer, before writing any page, and then into
//     the header, after writing all pages. So Open notices a copy that was taken during a save (recover.go).
//
// # Rows
//
// The column "batch" is set only in the last row of each batch. The log ends with such a row.
//
// A scrub deletes rows, which leaves holes. The ledger decides which rows the log has. It changes in the scrub's transaction, and
// in memory before that commits. So a missing row that the ledger has is damage, and a row that the ledger lacks is ignored.
//
// Each row above head.unchecked has checksums, and no row leaves this package before they are checked. Checksums are made once.
// A rewrite, a copy and a healed row keep them, so damage never gets valid checksums.
//
// After Defragment, the file has no value that was scrubbed before the call, except on a damaged page. Such a page is logged.
//
// # Concurrency
//
// There is one write connection, guarded by the semaphore Log.token. Appends, scrubs, vacuum steps and saves get the token in order of
// arrival. Reads use a pool of Options.Readers connections. The lock order is Log.token, Log.checking, Log.gate. A read
// connection is acquired before Log.gate, and never while Log.token is held.
//
// No read transaction stays open during a callback or a wait. So a save waits only briefly for readers.
package sqlite

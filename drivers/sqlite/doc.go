// Package sqlite is a log in an SQLite file.
//
// What is appended is in memory first. A save writes it to the file: before Append returns, or later and much at once if the log is
// Lazy, for who has the same entries in a durable log of their own:
//
//	l, err := sqlite.Open(ctx, sqlite.Options{Path: path, Lazy: true})
//	go l.Run(ctx)                     // saves in the background
//	err = l.AppendAll(ctx, end, rows) // visible at once
//	end, mark := l.Saved()            // up to here the own log may be cut
//
// DESIGN.md has the reasons and the measurements. SAVE.md has the crashes, one by one.
//
// # Invariants
//
// S1. One process has the file (flock, and SQLite's own exclusive lock), and in it one
// Log: so the end of the log is known without asking.
//
// S2. SQLite runs in WAL mode, with the write-ahead log in memory. It writes nothing to the database. A save does.
//
// S3. The last row of each batch, and no other, has a batch column. The log's last
// row is such a row.
//
// S4. A file at a log's path is whole from the moment it is there, and says in its header
// that it is Keelson's.
//
// S5. Before a page that the database on disk needs is written over, its content is in the journal, and the journal and its name are on disk.
//
// S6. SQLite is told that the database has the write-ahead log, which may begin anew then, when a save has succeeded. Until then each
// save writes all of it.
//
// S7. The mark in Bounds is never below a hole that a reader can see. A row missing above it
// is damage, never an answer.
//
// S8. A log's name in its directory is durable, and an older file's journal durably
// gone, before a journal lies beside it.
//
// S9. No read transaction is held while a callback runs or anything else is
// waited for, so a save waits for readers only for moments.
//
// S10. A save writes its stamp into the trailer before any page, and into the header after all pages.
//
// What closes a batch may have a mark beside it (AppendAll, LastMark), which means nothing here. Rows, Copy
// and Swap are for who keeps equal logs on several servers.
//
// # Concurrency
//
// One connection writes; whoever holds the token uses it: appends, scrubs, slices of
// vacuuming and saves in turn, first come first served. Options.Readers connections read.
// Locks are taken in the order token, checking, gate; a reader is taken before the gate and never while the token is held.
package sqlite

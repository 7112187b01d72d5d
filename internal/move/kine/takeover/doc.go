// Package takeover moves kine's data into a Keelson store at the first start. The store lies beside kine's table.
//
// # Steps
//
// All steps run under a lock. So if two servers start together, only one does the takeover.
// The progress is recorded in kine's database as a phase: first Free, then Copying, then Owned.
//
//  1. Fail if kine is still running.
//  2. Block all writes to the table. The phase is now Copying.
//  3. Copy the rows into a draft: a store under a temporary name. Read the draft and the table again, and compare them.
//  4. Give the draft the store's name, atomically.
//  5. Set the phase to Owned. The server accepts clients only after this step.
//  6. Seal the table, so that kine can neither start nor read.
//
// # Invariants
//
// T1. Writes to the table are blocked before it is read. So every write by kine either is in the copy or has failed.
//
// T2. A store that has its final name is complete.
//
// T3. Keelson serves only in the phase Owned. So if the phase is Owned and the store is missing, Keelson knows that the store was lost.
// It never silently rebuilds the store from kine's old rows.
//
// T4. The takeover never changes kine's rows, and never deletes a store. Only Drop removes the rows, in the phase Owned.
//
// T5. A copy of kine's table that is put back restores nothing. Keelson says so, until an operator calls Accept.
//
// T6. While Keelson serves, the table is sealed, or a condition says that it may not be. Every start seals, so this covers tables that
// an earlier release took over. Only Release and a downgrade remove the seal.
//
// T7. Damage in kine's SQLite file does not keep an existing store from being served. Release renames the store before it frees the
// table, so a store under its own name has the present data. A condition reports the damage, until Accept replaces the file.
//
// # States at startup
//
//	phase    store    meaning                              action
//	Free     no       first start                          step 1
//	Copying  no       crash during step 3                  step 2
//	Copying  yes      crash after step 4                   step 5
//	Owned    yes      any later start                      serve, unless the table has grown or is a copy
//	Owned    no       store lost, or crash during Release  refuse
//	Free     yes      table replaced                       refuse, unless the table is empty
//	unknown  yes      file damaged                         serve
//
// Options.Restore comes first, if the store is missing and the table is empty or Owned. If it makes a store, the start goes on with that.
//
// # A copy that is put back
//
// Each start and each stop writes a higher serial number into kine's SQLite file, and then into a note in the store. A file with a lower
// number than the note is an old copy, and the start is refused. Nothing is written in between, so a copy of the whole directory fits.
//
// Until a clean stop, a copy from the present run has the right number. So the note also has the file's inode, time and header. Another
// inode or a lower counter proves a copy. Any other change may be harmless, and is only reported.
//
// In Postgres, a table that was read in from a dump has another OID than its note says. The note is void once the store was restored too.
package takeover

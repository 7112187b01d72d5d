// Package takeover moves kine's data into a Keelson store at the first start. The store lies beside kine's table. In SQLite, a [Keeper]
// then keeps the table current, so that the tools of kine's host go on working.
//
// # Steps
//
// All steps run under a lock. So if two servers start together, only one does the takeover.
// The progress is recorded in kine's database as a phase: first Free, then Copying, then Owned.
//
//  1. Fail if kine is still running.
//  2. Block all writes to the table. The phase is now Copying. An SQLite file with rows is blocked only in step 5.
//  3. Copy the rows into a draft: a store under a temporary name. Read the draft and the table again, and compare them.
//     A history that is swollen, or does not fit, is left behind: see kinetable.View.Shorten.
//  4. In SQLite, fail unless the disk has room to work, and set a previous store aside. Give the draft the store's name, atomically.
//  5. Set the phase to Owned. The server accepts clients only after this step.
//  6. Seal the table, so that kine can neither start nor read.
//  7. In SQLite, the Keeper frees the space of kine's rows, and then writes the store's live keys. The file is now a kept one, and has no phase.
//
// # Invariants
//
//   - The table is blocked at the revision of the copy. So every write by kine either is in the copy or has failed.
//   - A store that has its final name is complete: see datastore.Draft.
//   - Keelson never silently rebuilds a store from kine's old rows. If the phase is Owned and the store is missing, the store was lost.
//   - No store is ever deleted, and a failed takeover leaves the table to kine. In SQLite, so does a crash before step 5.
//   - A copy of kine's old rows that is put back restores nothing, and a table that is dropped in Postgres resets nothing. Keelson says so,
//     until an operator calls Accept or Release.
//   - While Keelson serves, the table is sealed, or it is blocked and a condition says so. Every start seals, so this covers tables that
//     an earlier release took over.
//   - Damage in kine's SQLite file does not keep an existing store from being served. The file is set aside, and written again.
//   - Release in Postgres is one transaction. The table gets every acknowledged write, unless the operator accepts the loss. If the store
//     may have taken writes, the table is raised and compacted. So kine uses no revision again, and refuses every watch from before.
//
// These hold for the SQLite file while a [Keeper] keeps it current:
//
//   - A kept file has one whole state of the store, and that state is on the store's disk. So the file is never ahead of the store.
//   - A kept file is open for kine only if it has every acknowledged write, or after Release.
//   - No client waits for the Keeper, and the Keeper waits for no reader of the file. It holds one old index, and one batch of values.
//   - The Keeper changes only a file beside which a start would serve the store. It leaves any other file for the next start.
//   - After Keeper.Erase has succeeded, a kept file and its WAL have only the values of live keys.
//
// # States at startup
//
// For SQLite, package statefile has the table. In Postgres the rows stay as they are, and these are the states:
//
//	phase    store    meaning                              action
//	Free     no       first start                          step 1
//	Copying  no       crash during step 3                  step 2
//	Copying  yes      crash after step 4                   step 5
//	Owned    yes      any later start                      serve, unless the table has grown, is a copy or was dropped
//	Owned    no       store lost                           refuse
//	Free     yes      table replaced, or store restored    refuse, unless the table is empty and the store was never beside it
//
// Options.Restore comes first, if the store is missing and the table is empty or Owned. If it makes a store, the start goes on with that.
//
// A table that was read in from a dump has another OID than its note says. The note is void once the store was restored too.
package takeover

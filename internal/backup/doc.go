// Package backup stores backups on a schedule or on demand. They go to a [destination.Target]: a directory or a bucket.
// A backup is an etcd database file, as returned by Maintenance.Snapshot, or an age file with one inside.
// Package destination names, writes and lists the files. This package decides when to make one, verifies it, and chooses which ones stay.
//
// The package sees a snapshot as bytes with a size, a revision and a lineage. It must not know about the store's log, etcd's API or members.
// The caller provides the snapshots and decides which server is the leader. Only the leader makes backups.
//
// # Invariants
//
//   - A backup is valid only after it was read back and verified. An interrupted verification is repeated later.
//   - Old backups are removed only after the new backup is verified.
//     The new backup is never removed. Neither is a backup of another cluster, or a file that is not a backup.
//   - The server never waits for a target, not even to start or stop. An attempt is aborted if the target hangs or is too slow.
//     Only one attempt runs at a time.
//   - The next backup's due time is computed from the backups in the target. So leader changes and restarts do not affect the schedule.
//   - A backup with writes that the store lacks gets the mark [destination.Buried]. No backup of that cluster is removed until an operator
//     has accepted the loss. Backups from before a restore are not removed without an operator either. Package standing decides
//     both by the lineage, which is stored before its backup.
//   - With Options.KeepEncrypted, no plain backup follows an encrypted one.
//
// # Encryption
//
// The package has only public keys. So it verifies a new encrypted backup by comparing it with the bytes that it sent. Of another
// process's encrypted backup it can check only the header and the length. Plain and encrypted backups share one schedule and one
// retention policy.
//
// # Time
//
// Schedules follow the wall clock, which may jump. So a [Runner] sleeps in short intervals and reads the clock after each.
// A backup dated more than an hour in the future is not removed. One that is found with any future date does not affect the schedule.
// If the clock stays in 1970, each run makes a backup after five minutes, unless nothing has changed.
// Retention orders backups by revision, and takes a jump of the clock for one usual interval.
//
// # Concurrency
//
// Runner.Run must be called only once. The other methods of Runner are safe for concurrent use.
package backup

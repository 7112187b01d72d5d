// Package catalogbackup keeps the entries of a host's catalog in the place for backups, and reads them back.
//
// Each name of a store has a history of numbered records. The records with the highest number are its heads. There are several only if
// hosts have written at once. A listing is enough to compare a catalog with the backup:
//
//	catalog/v1/NAME/NUMBER.ID.TERMS.STAMP.SEAL    an entry, in JSON. SEAL names the recipients of the server's key, or is "none"
//	catalog/v1/NAME/NUMBER.ID.purged.purged.none  the store was purged
//
// The package must not know a store's data, sockets or flags. Its rules:
//
//   - No record is removed, or replaced by another entry. No clock counts.
//   - An entry is saved only if it follows each head: see History.LeadsTo. Only Overrule makes an exception.
//   - A server's key is saved encrypted, or not at all. The rest of an entry is not secret.
//
// A Backup is safe for concurrent use.
package catalogbackup

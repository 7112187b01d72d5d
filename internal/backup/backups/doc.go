// Package backups attaches the two kinds of backup to a store, each with its audit: the continuous backup and the scheduled snapshots.
//
// The work is done by the packages ship, backup and audit, which know no store. This package connects them to a store, and to each other.
// It knows no flags, and opens no destination.
//
//   - The continuous backup begins only after the group has launched, because a start that is given up must leave no trace in it. It
//     outlasts the store's last write, and then uploads the rest. It is the store's Hold.
//   - The scheduled snapshots run with the front.
//   - The store's Guard asks both kinds whether the store has gone back.
//
// The methods of a Set are safe for concurrent use, once the store is open.
package backups

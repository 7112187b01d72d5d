// Package backups is what a running server does with the flags of config.Backup. The process calls it at three points of a start:
//
//  1. [New] checks the flags, and returns the [Set] of backups that they ask for.
//  2. [NewRestorer] returns the part that looks into the destination if the server has no data, and restores it with --restore-if-empty.
//  3. [Set.Attach] adds the continuous backup and the scheduled snapshots to the store, each with its audit.
//
// A member with --peers also gets a [Comparer], which tells it after a lost quorum whether a backup has newer data.
//
// The work is done by the packages ship, backup, audit and restore, which know no running store. This package connects them to a store,
// and to each other.
//
//   - The continuous backup begins only after the group has launched, because a start that is given up must leave no trace in it. It
//     outlasts the store's last write, and then uploads the rest. It is the store's Hold.
//   - The scheduled snapshots run with the front.
//   - The store's Guard asks both kinds whether the store has gone back.
//
// The methods of a Set are safe for concurrent use, once the store is open.
package backups

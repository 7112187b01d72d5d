// Package raise keeps a store that has gone back from giving out a revision twice. internal/lineage/README.md says why that matters.
//
// The other parts of a server tell a [Guard] what they know of other histories of the store. The Guard alone decides whether the
// revision must be raised. It knows no backup format, peer or flag.
//
//  1. A starting server asks each backup for its histories. Peers and files may add more at any time, through [Guard.Learn].
//  2. No write makes a revision while the server knows of a history that it has not compared with the store. See [Guard.Settle].
//  3. If [History.LostIn] finds a history lost, the store is raised above that history, and compacted.
//
// A Guard is safe for concurrent use.
package raise

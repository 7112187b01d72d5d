// Package raise keeps a store that has gone back from giving out a revision twice. internal/lineage/README.md has the rule, B6.
//
// The other parts of a server tell a [Guard] what they know of other histories of the store. The Guard alone decides whether the
// revision must be raised. It knows no backup format, peer or flag.
//
// # Invariants
//
//	RA1  A history is lost if it has a revision that the store has not reached, or has given to another change of a key.
//	     The store is then raised above that history, and compacted.
//	RA2  A history that ends below the store's last raise is never lost. So one loss makes one raise, however many servers learn of it,
//	     and however often they restart.
//	RA3  No write makes a revision on a server that has learned of a history and has not compared it.
//	RA4  A server asks each backup once, when it starts, and again if its backup has vanished. A running store has not gone back,
//	     so a history that appears later is a clone's. Two clones therefore never outbid each other.
//	RA5  Clients wait for that answer for at most two seconds. A later answer counts all the same.
//	RA6  A history that the store has outlasted is a drill's or a clone's, and raises nothing at a later start. The exception is one that
//	     ends just ahead of the store, which would soon reach its revisions. Version 0.5 went on in spite of such a history.
//	RA7  A loss of only users, roles or quotas raises no revision. It shows that terms may be lost, so the leader skips some.
//
// A Guard is safe for concurrent use.
package raise

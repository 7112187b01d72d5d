// Package headroom says how far the revision and the Raft term are raised after a store has gone back, or has changed hands.
package headroom

// Revisions covers the lost revisions that clients may have seen: a week at 1,500 writes a second.
//
// Restores, recoveries and repairs all use this distance. Earlier releases recognize them by it, so it must not change.
const Revisions = 1_000_000_000

// Unattended is the distance by which a server raises its own store, when it finds that the store has gone back. It is shorter than
// Revisions for two reasons. An operator may still restore the lost history, and that restore must land far above this raise without
// knowing of it. And earlier releases must not take this raise for a recovery.
const Unattended = Revisions / 5

// Terms covers the elections that a store may have held since its term was read.
const Terms = 1_000_000

// Package headroom says how far the revision is raised after a loss of writes.
//
// Restores, recoveries and repairs all use the same distance. Earlier releases recognize a raise by it, so it must not change.
package headroom

// Revisions covers the lost revisions that clients may have seen: a week at 1,500 writes a second.
const Revisions = 1_000_000_000

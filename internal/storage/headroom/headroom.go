// Package headroom says how far the revision is raised after a loss of writes.
//
// Restores, recoveries and repairs all use the same distance. Readers of backups and peers recognize a raise by it, so it is part of
// the stored formats, and must not change.
package headroom

// Revisions covers the lost revisions that clients may have seen: a week at 1,500 writes a second.
const Revisions = 1_000_000_000

// Between reports whether a raise lies between two revisions. The store may have gone back before the raise, so half the distance counts.
func Between(earlier, later int64) bool { return later-earlier >= Revisions/2 }

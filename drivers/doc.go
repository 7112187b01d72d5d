// Package drivers is the contract between Keelson and the databases that store its log. A driver is a compare-and-append log.
//
// The log is a sequence of entries at positions 1, 2, 3, … A writer tells Append where it expects the log to end. The append
// succeeds only if the log still ends there, so a successful writer has seen every earlier entry. This one check keeps revisions
// free of gaps, lets several servers share one database without a leader, and rejects stale writers.
//
// Drivers know nothing of etcd: to them, Entry.Kind is only a number, and Entry.Meta and Entry.Value are only bytes. Drivers must not
// import the packages that interpret entries.
//
// # Rules for every driver
//
// DR1. The end of a log is the pair (position, batch ID), never a position alone. The reason is that a standby database may be promoted
// before it has received its primary's last commits. The standby then reuses their positions, but never their batch IDs.
//
// DR2. A batch is in the log completely or not at all. Its positions are contiguous, and directly follow the previous end.
//
// DR3. Append returns nil only when the batch is durable: it survives kill -9 and power loss.
//
// DR4. An unknown outcome is not a failure. Append returns [ErrUncertain] if the batch may be in the log, now or later. Any
// other error, including [ErrConflict], means that the batch is not in the log and never will be.
//
// DR5. Only Scrub removes entries. It leaves holes, which are positions without an entry. All holes are at or below the scrub mark,
// [Bounds.Scrubbed]. The last position is never scrubbed, so the end is always known.
//
// DR6. Readers see whole batches. Scan and Follow stop at a batch's last entry, or at the requested bound.
//
// DR7. A [Checksummed] log never returns bytes that were not written, and never omits an entry that was not scrubbed. A read that
// meets a damaged value returns [DamagedValues]. Any other damage is [ErrCorrupt]. A read without values ignores damaged values, and
// so do Append and Scrub. Entries up to [Integrity.Unchecked] are exempt.
//
// # Concurrency
//
// All methods of a [Log] are safe for concurrent use, but only one Append may run at a time. In a server, only the commit loop calls
// Append. Cancelling a context stops waits and reads, but does not cancel an Append that has begun to commit.
// A [Pipeliner] can have several batches in flight.
//
// # Ownership of bytes
//
// A driver does not modify the slices that it receives, and does not keep them after the call. A callback may keep the slices
// that it receives, unless the method says otherwise.
package drivers

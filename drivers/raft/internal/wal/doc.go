// Package wal stores a member's Raft log on disk, and implements raft.Storage. In this package "log" means the Raft log.
//
// The package does not interpret entries or know the state machine. A snapshot here is only a small record. The caller stores the
// state machine's data.
//
// # On disk
//
// A log is a directory of segments, numbered without gaps. A segment is a file header followed by frames, aligned to 8 bytes.
//
//	file header:  magic, CRC, version, salt, segment number, first sequence number, initial length
//	frame header: magic, CRC, length, number of unproven frames before it, sequence number (24 bytes)
//	frame body:   records: entry, hard state, snapshot, identity, or cut point (compacted index and first needed segment)
//
// A frame's CRC (Castagnoli) covers the frame and the segment's salt. The frame's magic also derives from the salt. So client data
// and leftovers of another segment are never mistaken for a frame. A frame is called "proven" once it is known to be on disk, and
// "unproven" until then.
//
// Frames up to 1 MiB are written as whole sectors, so that they can bypass the page cache (write.go, Options.Direct).
// Reads use the page cache.
//
// # Writing
//
// Each change to the log is one frame, which is atomic. Frames are written in order, and their sequence numbers increase by one, across
// segments. After every frame, the indexes satisfy compacted ≤ snapshot ≤ commit ≤ last. So Raft can restart from any frame.
//
// A Save that syncs returns only after an fsync has covered its frame and all earlier ones. Each frame records which earlier frames
// were proven.
//
// An fsync is trusted only if none has failed since the frames were last written. A failed fsync, even in an earlier process, can leave
// pages that are readable and marked clean, but are not on disk. So unproven frames are rewritten after a failed fsync and in Open.
//
// A failed call leaves nothing in the log, now or later. The one exception is a failed write that cannot be undone. The WAL then
// marks itself as broken and refuses writes. In that case, only the next Open shows whether the call took effect.
//
// A frame never overwrites the remains of a failed write. So after a failure and after Open, the next frame starts a new segment.
// In the older segment, only frames below the new segment's first sequence number belong to the log.
//
// # The life of a segment
//
//  1. The previous segment is synced.
//  2. The new segment's initial content is written under a temporary name, and synced. That content is the header, a frame with the
//     current state (identity, hard state, snapshot, cut point), and the caller's frame.
//  3. The file gets its final name. The segment belongs to the log once the directory is synced. If that sync fails, the segment must
//     be durably deleted before the next write.
//  4. The segment becomes garbage when a cut point on disk names a later segment as the first needed one. Only garbage is deleted.
//  5. The file of a garbage segment may be reused, once it has no readers and is durably renamed. Its old frames have a different
//     salt, so they are ignored. A file from before WAL.Retire is never reused.
//
// # Recovery
//
// The first needed segment and all later ones must exist. All their frames must be valid, except for torn (partly written) frames
// after the last segment's initial content. If Open finds any other defect, it returns an error and does not shorten the log.
//
// end.go tells a torn end from a damaged one, and reports a Doubt if synced frames could be missing. end.go detects files from
// different moments. dir.go replaces a whole log atomically.
//
// # Failure model
//
// A crash may keep any subset of the unsynced 512-byte sectors, and of the unsynced directory operations. Each sector write and each
// directory operation is atomic. After a failed fsync the data is marked clean. It may or may not be on disk, and reads may return the
// old or the new bytes. Metadata (file lengths, directories) is not lost in that way, because a file system stops working if it cannot
// write metadata. So if a later fsync succeeds, the metadata is on disk.
//
// # Concurrency
//
// The caller must ensure that a log is open only once, in one process. All methods of a WAL are safe for concurrent use. WAL.writing
// serializes writers. Readers do not wait for disk writes, because a writer holds WAL.mu only to publish its result. A segment stays
// open until its last reader is done.
package wal

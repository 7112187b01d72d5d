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
// Frames up to 1 MiB are written as whole sectors, so that they can bypass the page cache (sectors.go, Options.Direct).
// Reads use the page cache.
//
// # Invariants
//
// W1. Each change to the log is one frame, which is atomic. Sequence numbers increase by one per frame, across segments.
//
// W2. Frames are written in order. A Save that syncs returns only after an fsync has covered its frame and all earlier ones. That fsync
// is trusted only if no fsync has failed since those frames were last written. Each frame records which earlier frames were proven.
//
// W3. A failed call leaves nothing in the log, now or later. The one exception is a failed write that cannot be undone. The WAL then
// marks itself as broken and refuses writes. In that case, only the next Open shows whether the call took effect.
//
// W4. Unproven frames are rewritten after a failed fsync and in Open. A failed fsync, even in an earlier process, can leave pages
// that are readable and marked clean, but are not on disk.
//
// W5. A frame never overwrites the remains of a failed write. So after a failure and after Open, the next frame starts a new segment.
// In the older segment, only frames below the new segment's first sequence number belong to the log.
//
// W6. A segment gets its final name only after two things are synced: the previous segment, and the new segment's initial content. That
// content is the header, a frame with the current state (identity, hard state, snapshot, cut point), and the caller's frame. The segment
// belongs to the log once the directory is synced. If that sync fails, the segment must be durably deleted before the next write.
//
// W7. The cut point names the first needed segment. That segment and all later ones exist. All their frames are valid, except for torn
// (partly written) frames at the end. An invalid frame counts as torn only if it lies after the last segment's initial content, and W14
// does not show it to be damaged. If Open finds any other defect, it returns an error and does not shorten the log.
//
// W8. A segment is deleted only after a cut point on disk names a later segment as the first needed one. Unneeded segments are garbage.
//
// W9. After every frame, the indexes satisfy compacted ≤ snapshot ≤ commit ≤ last. So Raft can restart from any frame.
//
// W10. A log's directory must be complete before it gets its final name. Replace first adds the suffix .old to the old directory, and
// then gives the new directory the final name. Each rename is synced. Last, Replace deletes the old directory. While no directory has
// the final name, the .old directory is the log.
//
// W11. The file of a garbage segment may be reused, once it has no readers and is durably renamed. Its old frames have a different
// salt, so they are ignored. A file from before WAL.Retire is never reused.
//
// W12. While another program copies the log, frames are only appended at the end of a file, never into preallocated space. Otherwise
// the program could read a range before it is filled, and then read later frames. The copy would have a hole, which is an error (W7).
//
// W13. Only the last segment has a stop note (stop.go), and only while the log is closed. The note lies after the last frame. Open
// durably cuts off those bytes before a new segment is made, in every Keelson version. So no crash leaves a note in an
// earlier segment. Such a note proves that an old file was put among newer ones.
//
// W14. Open refuses the end of the log only if no crash can have left it (end.go). An invalid frame is damaged in four cases:
//   - A later frame records it as proven.
//   - The segment has a stop note, which is written only after all frames are on disk.
//   - It matches its CRC, but its magic number or one bit of its length is wrong.
//   - It was written over zeros, and no bytes that are still zero can explain the wrong CRC. Over the old content of a reused file,
//     a torn frame can look like any damaged one. If the frame spans several 4 KiB blocks, one flipped bit must explain the CRC,
//     because a power cut can destroy the block that flash is writing.
//
// W15. Open reports a Doubt unless the end is certain. The end is certain if a stop note directly follows the last frame. It is also
// certain if the rest of that frame's sector is unused, because the next frame would have begun there. Then the file must also have no
// trace of a later frame, and no note that a newer segment was begun. Every other end looks the same after a crash as after the loss of
// synced frames. So flipped bits, destroyed sectors, a shortened file and a deleted one never remove a synced frame in silence. One loss
// goes unnoticed: the sector or block in which the last frames began returns to its earlier content, and no trace of them remains. The
// files are then those of a crash before these writes.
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

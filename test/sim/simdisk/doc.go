// Package simdisk is a disk that stalls, fails, fills up and loses power. It is a device for internal/base/disk.
//
// The files are real, best on tmpfs, and play the part of the page cache. A Disk remembers what is durable, and what has changed since.
// Some changes bypass it, such as those of os.WriteFile and SQLite's C code. It finds them by comparing listings and contents with its
// own state. They count as unsynced.
//
// # Failure model
//
//   - A power cut keeps any subset of the unsynced sectors of 512 bytes. Each has a content that it had since its last sync.
//   - A file keeps one of its lengths since its last sync, or a part of its growth.
//   - A name is durable once its directory is synced. A sync of the file is not enough. A rename is atomic, also between directories,
//     and a sync of either makes it durable. A power cut keeps any subset of the other changes, but those of one name stay in order.
//   - A failed write may have written its first bytes.
//   - A failed sync marks the file's sectors as clean, as on Linux. Later syncs skip them, and reads return the old or the new bytes.
//     Lengths and names are not lost in that way.
//   - A file takes as much room as it is long. A write that bypasses a full Disk succeeds, and its sync fails.
//
// # Invariants
//
// 1. A Disk opens each file once, when it first sees it. It closes the file only when the file is removed or the Disk is closed. So it
// releases no POSIX lock, inotify reports none of its reads, and no inode's number is used twice.
//
// 2. The sync of a disk.File costs as much as its unsynced sectors. Zeros take no memory, and a crash does not copy them.
//
// 3. The same seed and the same operations give the same losses.
//
// All methods are safe for concurrent use. A Disk has no goroutine, and never sleeps with its lock held.
package simdisk

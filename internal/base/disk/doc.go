// Package disk changes files, and lets a simulated device stand in for the disk below a directory. It knows nothing of the project.
//
// The path chooses the device, as on a real machine. Files are always real files, so locks, listings and the reads of small files use package os.
//
// # Invariants
//
//   - Without a device, each function makes the same system calls as its namesake in package os, or in package owner if it creates a file.
//     The look-up costs one atomic load.
//   - Every sync goes through this package. A device takes all other data for unsynced, and may lose them.
//   - While a File is in use, all writes to that file go through a File. Files that are written in other ways are synced by SyncFile or
//     SyncBy.
//   - Any operation may sleep on a device. So a lock that is held across one must come from package wait.
//
// All functions are safe for concurrent use.
package disk

// Package memlimit finds out how much memory the process may use, and tells Go's garbage collector. It knows nothing of the project.
//
// [Follow] keeps Go's memory limit below the cgroup's, so that the collector works harder before the kernel kills the process. [Pace]
// limits how far the heap grows between two collections. [Scaled] shrinks caches and buffers on a small machine.
//
// All functions are safe for concurrent use.
package memlimit

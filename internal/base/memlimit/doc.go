// Package memlimit finds out how much memory the process may use, and tells Go's garbage collector. It knows nothing of the project.
//
// # Invariants
//
// ML1. The cgroup's limit is the lowest one of the process's cgroup and of the ancestors that the process can see. memory.high counts like
// memory.max, because the kernel stalls a process above it.
//
// ML2. Follow changes nothing if GOMEMLIMIT is set, even to "off", or if the program has set a limit.
//
// ML3. Go gets four fifths of the cgroup's limit. The rest is for SQLite, whose memory Go does not count, and for the kernel.
//
// ML4. Between two collections the heap grows by half. Only a busy process with a small heap may grow more: by up to 64 MiB, and by at
// most an eighth of Go's limit.
//
// ML5. If less than 384 MiB is available, Scaled shrinks a size in proportion, down to a quarter.
//
// All functions are safe for concurrent use.
package memlimit

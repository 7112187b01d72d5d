// Package child starts, watches and ends a server process for a test or a benchmark. It knows nothing about the program, and needs Linux.
// The package guarantees:
//
//  1. Unless it is Detached, a process is killed when its parent exits, even if the parent is killed.
//  2. Stop and Kill return after the process has exited, and never affect another process.
//  3. Every start appends to the log file, but a Process reads only the output of its own start.
//  4. A wait ends when the process exits. Its error shows the end of the output.
//
// A Process is safe for concurrent use.
package child

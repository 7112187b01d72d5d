// Package process runs and supervises child processes, such as storage servers and Kubernetes components.
// The package knows nothing about these programs, and guarantees:
//
//  1. Unless it is Detached, a process exits with its parent, even if the parent is killed.
//  2. Stop and Kill return after the process has exited, and never affect another process.
//  3. Every start of a command appends its output to the same log file.
//
// A Process is safe for concurrent use.
package process

// Package copywatch notices that another program copies a server's files.
//
// The kernel reports each open and close of a file (inotify) before the system call returns. So if Active returns false, no copy is
// under way, and a later copy sees everything written so far.
//
// The kernel does not say who opened a file, so the server itself could look like a copying program. To avoid that, the server must open
// its files before it calls Add, open them under unwatched names, or call Reset after opening them.
//
// A Watcher has no goroutine. Its methods may be called concurrently.
package copywatch

// Package copywatch notices that another program copies a server's files.
//
// The kernel reports each open and close of a file (inotify) before the system call returns. So if Active returns false, any later
// copy sees all earlier writes. The kernel does not say who opened a file. To hide its own opens, the server must open its files
// before Add, open them under unwatched names, or call Reset afterwards.
//
// A Watcher has no goroutine. Its methods may be called concurrently.
package copywatch

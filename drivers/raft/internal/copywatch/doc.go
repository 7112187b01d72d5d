// Package copywatch notices that another program copies a server's files.
//
// The kernel reports each open and close of a file (inotify), before the call returns to the program. So if Active returns false, a
// copy that begins later sees everything that was written before Active was called. The kernel does not say who opened a file. The
// server must therefore open its own files before it watches them, or under other names, or call Reset afterwards.
//
// A Watcher has no goroutine. Its methods may be called concurrently.
package copywatch

// Package history lists the changes of keys. It is the command keelson history, without flags and printing.
//
// FromServer asks a running server, and FromSource reads a backup or a snapshot. For the same changes and the same Query, both pass on
// the same items in the same order. A query uses one goroutine.
package history

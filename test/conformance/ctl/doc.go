// Package ctl runs the same etcdctl commands against two servers. It compares outputs, error texts and exit codes,
// in every output format. [Steps] returns the sequence of commands.
//
// Values that differ between two correct servers are masked; everything else must be equal. IDs, addresses and directories
// are masked by value, so an ID in the wrong field is still detected. Times and sizes are masked by their position in the output.
// Protobuf output is converted to JSON first, so the same masks apply.
//
// The package knows only the servers' addresses. A [Session] is used by one goroutine at a time.
package ctl

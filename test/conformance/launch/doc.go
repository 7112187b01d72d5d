// Package launch runs etcd-compatible servers as processes, alone or as a cluster. Each server gets free loopback ports
// and its own data directory. The package stops only processes that it started, and knows nothing about their data.
//
// The binary must accept etcd's flags and log "ready to serve client requests". Both etcd and Keelson do.
//
// A Process is used by one goroutine at a time. Start, Restart and Stop block until the process is ready or has exited.
// The server's output goes to a file, so that a failing test can show it.
package launch

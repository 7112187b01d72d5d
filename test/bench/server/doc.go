// Package server starts and stops the benchmarked servers, and Postgres if those servers need it.
// Each server is a process on free loopback ports. The package reads the servers' resource usage from /proc, so it needs Linux.
// It does not speak etcd's protocol: the caller must check whether a server is ready.
package server

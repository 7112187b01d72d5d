// Package clients tests etcd and Keelson with the traffic of third-party clients and proxies: HTTP and gRPC on one connection,
// WebSockets, compression, and more pings than gRPC allows.
//
// Both servers must pass every test. Where Keelson does more than etcd, the test says so.
package clients

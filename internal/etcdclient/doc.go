// Package etcdclient is the gRPC client of Keelson's commands and of package migrate: TLS, login and snapshot download.
//
// A connection goes to one server, without load balancing. The package must not know storage or flags.
// A Conn is safe for concurrent use, except for Login.
package etcdclient

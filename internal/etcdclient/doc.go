// Package etcdclient is the gRPC client that Keelson's commands and package migrate use. It handles TLS, login and snapshot download.
//
// If a connection fails, Dialer.Greet looks for the cause, and returns it as a ConnectError.
//
// A connection goes to one server, without load balancing. The package must not depend on storage or command-line flags.
// A Conn is safe for concurrent use, except for Login.
package etcdclient

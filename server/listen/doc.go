// Package listen opens a server's sockets and dispatches each connection by protocol.
//
// A client URL carries gRPC, HTTP/1.1 and HTTP/2. One port may serve both TLS and plaintext. The first bytes of a connection reveal
// its protocol. Each connection is examined in its own goroutine, with a timeout. So a silent client delays no other client.
//
// net/http serves HTTP/1.1. HTTP/2 is served by gRPC's transport, the HTTP/2 server inside grpc-go, which is faster than net/http.
// Reverse proxies mix gRPC calls and other requests on one connection. Package h2 passes the non-gRPC requests to the http.Handler.
//
// TLS files, including CAs and the revocation list, are reloaded when they change.
// If the new files are unusable, for example half written, the old ones stay in use. renewal.go has the rules.
//
// The package must not know what is served, or the names of the flags.
//
// Concurrency: Open only binds the sockets. Listeners may share one *TLS. Server.Run starts all goroutines and waits for them, but an
// HTTP handler may outlive Run.
package listen

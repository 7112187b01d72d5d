// Package h2 has Keelson's own HTTP/2 framing. It lets gRPC calls and other requests share one connection, as reverse proxies demand.
//
// gRPC's transport, the HTTP/2 server inside grpc-go, serves the connection. A [Shared] stands between the two. It takes the other
// requests out of the transport's input, and passes them to an http.Handler. The type's comment has the invariants.
//
// The simpler way is net/http with grpc.Server.ServeHTTP. With that, the whole server needs 2.1 times the CPU time for a get by one client,
// 4 times for a get by one of 100 clients, and 2.5 times for a put by one of 100. These are ratios of medians over five rounds in turns, with
// values of 1 KiB, four connections without TLS, and two cores.
//
//	greet.go     what a server sends and awaits before it passes a connection on
//	shared.go    the connection, and the order of the frames that are written
//	inbound.go   sorts the client's frames
//	exchange.go  one request that is not gRPC; response.go is its http.ResponseWriter
//	strict.go    the checks that gRPC's transport leaves out
//	frame.go     the wire format
//
// The package must not know sockets, TLS handshakes, or what is served.
//
// Concurrency: one goroutine may read a Shared while another writes, and any may close it. Each request runs in a goroutine of its own,
// whose context ends with the connection.
package h2

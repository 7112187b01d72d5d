// Package s3 runs a real S3 server for tests, on a directory and a port of 127.0.0.1. "make peers" builds the server, versitygw.
// The server exits with its parent process. Only one goroutine at a time may start, stop or pause the server.
package s3

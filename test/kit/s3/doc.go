// Package s3 runs versitygw, a real S3 server, for tests. The server stores objects in a directory and listens on 127.0.0.1.
// "make peers" builds it. The server exits with its parent process. Only one goroutine at a time may start or stop the server.
package s3

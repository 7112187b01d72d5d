// Package emulated tests servers that were built for other processors. They run under qemu-user. Use make test-emulated.
//
// An emulator is slow, so no test here may depend on the server's speed.
package emulated

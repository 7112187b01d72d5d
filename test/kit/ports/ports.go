// Package ports reserves addresses for test servers that need an address in advance: cluster members, and servers that restart.
package ports

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"syscall"
	"testing"
)

// The function Free picks ports from this range, which is below the kernel's ephemeral range. An ephemeral port is unsafe while its server
// is stopped: the kernel could give the port to an outgoing connection, or to a listener that asks for port 0. A client that dials the
// stopped server could even get that port as its own, and connect to itself. etcd's tests have fixed ports from 20000 on.
const (
	first = 21000
	last  = 32000
)

// Free reserves an unused port of 127.0.0.1 until the process exits. No other call of Free returns that port, in any process.
// The port refuses connections until a server listens on it. The server must set SO_REUSEADDR, as Go and Postgres do.
func Free() (int, error) {
	for range 1000 {
		port := first + rand.IntN(last-first)
		switch err := reserve(port); {
		case err == nil:
			return port, nil
		case !errors.Is(err, syscall.EADDRINUSE):
			return 0, fmt.Errorf("reserve port %d: %w", port, err)
		}
	}
	return 0, fmt.Errorf("no port is free between %d and %d", first, last)
}

// Pair is like Free, but reserves the next port too.
func Pair() (int, error) {
	for {
		port, err := Free()
		if err != nil {
			return 0, err
		}
		if err = reserve(port + 1); !errors.Is(err, syscall.EADDRINUSE) {
			return port, err
		}
	}
}

// reserve binds a socket to the port, and leaves it open. The bind has no SO_REUSEADDR, so it fails if any other socket has the port.
// The option is set afterwards. Linux then lets a server bind the port too, because this socket never listens.
func reserve(port int) error {
	fd, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM|syscall.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	err = syscall.Bind(fd, &syscall.SockaddrInet4{Port: port, Addr: [4]byte{127, 0, 0, 1}})
	if err == nil {
		err = syscall.SetsockoptInt(fd, syscall.SOL_SOCKET, syscall.SO_REUSEADDR, 1)
	}
	if err != nil {
		return errors.Join(err, syscall.Close(fd))
	}
	return nil
}

// At returns the address of a port of 127.0.0.1.
func At(port int) string { return net.JoinHostPort("127.0.0.1", strconv.Itoa(port)) }

// Address calls Free to reserve a port, and returns that port's address.
func Address(tb testing.TB) string {
	tb.Helper()
	port, err := Free()
	if err != nil {
		tb.Fatal(err)
	}
	return At(port)
}

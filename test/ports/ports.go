// Package ports finds free addresses for test servers that need an address in advance: cluster members, and servers that restart.
package ports

import (
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
	"testing"
)

// The function Free picks ports from this range, which is below the kernel's ephemeral range. An ephemeral port is unsafe while its server
// is stopped: the kernel could give the port to an outgoing connection, or to a listener that asks for port 0. A client that dials the
// stopped server could even get that port as its own, and connect to itself.
const (
	first = 20000
	last  = 32000
)

var (
	mu    sync.Mutex
	given = map[int]bool{}
)

// Free returns an unused port of 127.0.0.1, never the same one twice. Another process may take the port before the caller does.
func Free() (int, error) {
	mu.Lock()
	defer mu.Unlock()
	for range 1000 {
		port := first + rand.IntN(last-first)
		if !given[port] && !Taken(port) {
			given[port] = true
			return port, nil
		}
	}
	return 0, fmt.Errorf("no port is free between %d and %d", first, last)
}

// Taken reports whether a port of 127.0.0.1 is in use.
func Taken(port int) bool {
	l, err := net.Listen("tcp", At(port))
	if err != nil {
		return true
	}
	return l.Close() != nil
}

// At returns the address of a port of 127.0.0.1.
func At(port int) string { return net.JoinHostPort("127.0.0.1", strconv.Itoa(port)) }

// Address calls Free to find an unused port, and returns that port's address.
func Address(tb testing.TB) string {
	tb.Helper()
	port, err := Free()
	if err != nil {
		tb.Fatal(err)
	}
	return At(port)
}

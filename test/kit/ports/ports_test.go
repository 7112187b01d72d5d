package ports

import (
	"errors"
	"net"
	"syscall"
	"testing"
)

// TestReservation checks that a port stays reserved before, while and after a server listens on it.
// The kernel holds the reservation, so a second call of reserve stands for another process.
func TestReservation(t *testing.T) {
	port, err := Free()
	if err != nil {
		t.Fatal(err)
	}
	reserved := func(when string) {
		t.Helper()
		if err := reserve(port); !errors.Is(err, syscall.EADDRINUSE) {
			t.Fatalf("a second reservation %s: %v, want EADDRINUSE", when, err)
		}
	}
	for range 2 {
		reserved("without a server")
		if _, err := net.Dial("tcp", At(port)); !errors.Is(err, syscall.ECONNREFUSED) {
			t.Fatalf("dial without a server: %v, want ECONNREFUSED", err)
		}
		l, err := net.Listen("tcp", At(port))
		if err != nil {
			t.Fatal(err)
		}
		reserved("beside a server")
		if err := l.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

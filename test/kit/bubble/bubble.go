// Package bubble runs a test in simulated time, on a network in memory. The network has one host, so URLs with 127.0.0.1 work.
//
// Fixtures listen and dial through this package. Outside a bubble they get the real network, so one fixture serves both kinds of test.
// Files are always real. A test in a bubble follows these rules of testing/synctest:
//
//   - Time passes only while all goroutines wait. A busy loop, a real socket or a wait for a sync.Mutex stops it.
//     So does a watch of etcd's client, which waits for a global channel.
//   - All goroutines end with the test. Otherwise the process panics, and prints their stacks.
//   - No channel or timer leaves its bubble, also not through a global variable or a sync.Pool.
//   - The clock begins in the year 2000. Make certificates inside the bubble.
//   - Call t.Run and t.Parallel outside the bubble.
package bubble

import (
	"context"
	"net"
	"net/http"
	"sync"
	"testing"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/test/kit/simtime"
	"github.com/keelson-io/keelson/test/sim/simnet"
)

// machines maps each test in a bubble to its machine.Machine.
var machines sync.Map

// Test runs a test in a new bubble.
func Test(t *testing.T, test func(*testing.T)) {
	t.Helper()
	simtime.Test(t, func(t *testing.T) {
		machines.Store(t, machine.Machine{Network: simnet.New(1).Host("host").Start()})
		t.Cleanup(func() { machines.Delete(t) })
		test(t)
	})
}

// Run runs a parallel subtest in a new bubble.
func Run(t *testing.T, name string, test func(*testing.T)) {
	t.Run(name, func(t *testing.T) {
		t.Parallel()
		Test(t, test)
	})
}

// Each calls Run for each subtest.
func Each(t *testing.T, tests map[string]func(*testing.T)) {
	for name, test := range tests {
		Run(t, name, test)
	}
}

// Machine returns the machine of a test's bubble. For any other test it returns the real machine.
func Machine(tb testing.TB) machine.Machine {
	if m, ok := machines.Load(tb); ok {
		return m.(machine.Machine)
	}
	return machine.Machine{}
}

// Listen opens a TCP port on the test's machine, until the test ends.
func Listen(tb testing.TB, address string) net.Listener {
	tb.Helper()
	l, err := Machine(tb).Net().Listen(tb.Context(), new(net.ListenConfig), "tcp", address)
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { _ = l.Close() })
	return l
}

// Dialer returns a function that opens TCP connections from the test's machine.
func Dialer(tb testing.TB) func(ctx context.Context, address string) (net.Conn, error) {
	network := Machine(tb).Net()
	return func(ctx context.Context, address string) (net.Conn, error) {
		return network.Dial(ctx, new(net.Dialer), "tcp", address)
	}
}

// To returns a function that opens TCP connections from the test's machine to one address.
func To(tb testing.TB, address string) func(context.Context) (net.Conn, error) {
	dial := Dialer(tb)
	return func(ctx context.Context) (net.Conn, error) { return dial(ctx, address) }
}

// DialOption makes a gRPC client dial from the test's machine.
func DialOption(tb testing.TB) grpc.DialOption {
	if Machine(tb).Network == nil {
		return grpc.EmptyDialOption{} // gRPC's own dialer also knows Unix sockets
	}
	return grpc.WithContextDialer(Dialer(tb))
}

// Transport returns an HTTP transport that dials from the test's machine. It keeps no idle connections, and asks for no compression.
func Transport(tb testing.TB) *http.Transport {
	dial := Dialer(tb)
	return &http.Transport{
		DialContext:        func(ctx context.Context, _, address string) (net.Conn, error) { return dial(ctx, address) },
		DisableKeepAlives:  true,
		DisableCompression: true,
	}
}

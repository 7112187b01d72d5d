// Package machine gives a program its network, its wall clock and its memory. The simulator replaces the first two, and so runs many
// machines in one process. The package knows nothing of the project.
//
// Durations and deadlines need no Machine: they use package time, whose monotonic clock never jumps. A time needs Machine.Now if it is
// stored or sent, or is compared with such a time.
package machine

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"time"
)

// Network makes connections and looks up names. Its methods are safe for concurrent use, and return the errors of package net.
type Network interface {
	Listen(ctx context.Context, config *net.ListenConfig, network, address string) (net.Listener, error)
	Dial(ctx context.Context, dialer *net.Dialer, network, address string) (net.Conn, error)
	LookupHost(ctx context.Context, host string) ([]string, error)
	LookupAddr(ctx context.Context, address string) ([]string, error)
}

// Interfaces is a Network that can list the machine's own addresses.
type Interfaces interface {
	InterfaceAddrs() ([]net.Addr, error)
}

// Clock is a wall clock. It may be wrong, and may jump in both directions.
type Clock interface {
	Now() time.Time
}

// Scheduler can suspend a program, as SIGSTOP does.
type Scheduler interface {
	// Yield blocks while the program is suspended.
	Yield()
}

// Observer gets the facts of Machine.Announce.
type Observer interface {
	// Observe may block. It must not keep or change the fact.
	Observe(fact any)
}

// Machine is where a program runs. A nil field stands for the system's own, so the zero value is the real machine.
type Machine struct {
	Network   Network
	Clock     Clock
	Scheduler Scheduler
	Observer  Observer
	// Unit names the program's service in systemd, for a test that stands in for systemd. If it is empty, the kernel knows the service.
	Unit string
	// Shrink divides the results of Size, if it is above 1.
	Shrink int
}

// Size returns the size of a cache, a buffer or a step of work, given the usual one. The program must be correct with any size.
// The simulator shrinks them, so that a few writes cause as many flushes, cuts and evictions as gigabytes do on a real machine.
func (m Machine) Size(usual int) int {
	if m.Shrink <= 1 {
		return usual
	}
	return max(1, usual/m.Shrink)
}

// Announce shows the simulator what the program has just sent or loaded. A fact should be a pointer, which costs no allocation.
func (m Machine) Announce(fact any) {
	if m.Observer != nil {
		m.Observer.Observe(fact)
	}
}

// Net returns the machine's network. It is never nil.
func (m Machine) Net() Network {
	if m.Network == nil {
		return system{net.DefaultResolver}
	}
	return m.Network
}

// Addresses returns the machine's IP addresses, each with the length of its network. It fails if the Network has no Interfaces.
func (m Machine) Addresses() (all []netip.Prefix, _ error) {
	network, ok := m.Net().(Interfaces)
	if !ok {
		return nil, errors.ErrUnsupported
	}
	addrs, err := network.InterfaceAddrs()
	for _, a := range addrs {
		if prefix, err := netip.ParsePrefix(a.String()); err == nil {
			all = append(all, prefix)
		}
	}
	return all, err
}

// Now reads the wall clock.
func (m Machine) Now() time.Time {
	if m.Clock == nil {
		return time.Now()
	}
	return m.Clock.Now()
}

// Yield marks a point at which a real program may lose time, such as a read of the log. A loop that counts ticks calls it at each tick,
// and so misses the ticks that a suspended program would miss.
func (m Machine) Yield() {
	if m.Scheduler != nil {
		m.Scheduler.Yield()
	}
}

type system struct{ *net.Resolver }

func (system) InterfaceAddrs() ([]net.Addr, error) { return net.InterfaceAddrs() }

func (system) Listen(ctx context.Context, config *net.ListenConfig, network, address string) (net.Listener, error) {
	return config.Listen(ctx, network, address)
}

func (system) Dial(ctx context.Context, dialer *net.Dialer, network, address string) (net.Conn, error) {
	return dialer.DialContext(ctx, network, address)
}

package lab

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"

	"golang.org/x/sys/unix"
)

// networks is the last network ID in use. IDs are not reused, because the kernel may take a while to remove an old network.
var networks atomic.Int32

// Network is a bridge that connects the hosts and the test process.
type Network struct {
	id    int
	hosts []*Host
}

// Host is a network namespace with one address.
type Host struct {
	net       *Network
	n         int
	namespace *os.File
}

// NewNetwork returns a network without hosts, which lasts until the test ends.
func NewNetwork(t *testing.T) *Network {
	t.Helper()
	n := &Network{id: int(networks.Add(1))}
	err := errors.Join(
		ip(nil, "link add %s type bridge", n.bridge()),
		ip(nil, "addr add %s/24 dev %s", n.Address(200), n.bridge()),
		ip(nil, "link set %s up", n.bridge()),
	)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		for _, h := range n.hosts {
			_ = h.namespace.Close() // the kernel removes the namespace when this last reference is closed
		}
		if err := ip(nil, "link del %s", n.bridge()); err != nil {
			t.Error(err)
		}
	})
	return n
}

func (n *Network) bridge() string { return fmt.Sprintf("br%d", n.id) }

// Address returns the IP address of the host with the number h. The hosts count from 1, and the test process has 200.
func (n *Network) Address(h int) string { return fmt.Sprintf("10.%d.%d.%d", 77+n.id/256, n.id%256, h) }

// Address returns the host's IP address.
func (h *Host) Address() string { return h.net.Address(h.n) }

func (h *Host) hardware(nobody bool) string {
	return fmt.Sprintf("02:00:00:%02x:%02x:%02x", truth[nobody], h.net.id%256, h.n)
}

var truth = map[bool]int{true: 1}

// Add adds a host that can reach all other hosts.
func (n *Network) Add() (*Host, error) {
	h := &Host{net: n, n: len(n.hosts) + 1}
	err := inNamespace(nil, func() (err error) {
		if err = unix.Unshare(unix.CLONE_NEWNET); err != nil {
			return fmt.Errorf("make a network namespace: %w", err)
		}
		h.namespace, err = os.Open("/proc/thread-self/ns/net")
		return err
	})
	if err != nil {
		return nil, err
	}
	outer := fmt.Sprintf("v%d.%d", n.id, h.n)
	err = errors.Join(
		ipWith(h.namespace, "link add %s type veth peer name eth0 address %s netns /proc/self/fd/3", outer, h.hardware(false)),
		ip(nil, "link set %s master %s up", outer, n.bridge()),
		ip(h, "link set lo up"),
		ip(h, "addr add %s/24 dev eth0", h.Address()),
		ip(h, "link set eth0 up"),
	)
	n.hosts = append(n.hosts, h)
	for _, other := range n.hosts {
		if other != h {
			err = errors.Join(err, h.Reach(other, true), other.Reach(h, true))
		}
	}
	return h, err
}

// Reach allows or drops the packets from h to another host. To drop them, it maps that host's IP to an unused MAC address.
func (h *Host) Reach(other *Host, ok bool) error {
	return ip(h, "neigh replace %s lladdr %s nud permanent dev eth0", other.Address(), other.hardware(!ok))
}

// Heal removes all partitions.
func (n *Network) Heal() error {
	var errs []error
	for _, h := range n.hosts {
		for _, other := range n.hosts {
			if other != h {
				errs = append(errs, h.Reach(other, true))
			}
		}
	}
	return errors.Join(errs...)
}

// Enter moves the calling thread into the host's network namespace. It is meant for child.Options.Enter.
func (h *Host) Enter() error {
	if err := unix.Setns(int(h.namespace.Fd()), unix.CLONE_NEWNET); err != nil {
		return fmt.Errorf("enter a network namespace: %w", err)
	}
	return nil
}

// inNamespace runs f in h's network namespace, on a thread that exits afterwards. If h is nil, f runs in the test's namespace.
func inNamespace(h *Host, f func() error) error {
	done := make(chan error, 1)
	go func() {
		runtime.LockOSThread() // never unlocked, so no other goroutine inherits the namespace
		if h != nil {
			if err := h.Enter(); err != nil {
				done <- err
				return
			}
		}
		done <- f()
	}()
	return <-done
}

func ip(h *Host, format string, args ...any) error {
	return inNamespace(h, func() error { return command(nil, "ip", format, args...) })
}

// ipWith runs the "ip" command, and passes it the given file as file descriptor 3.
func ipWith(file *os.File, format string, args ...any) error {
	return command([]*os.File{file}, "ip", format, args...)
}

func command(files []*os.File, name, format string, args ...any) error {
	line := fmt.Sprintf(format, args...)
	cmd := exec.Command(name, strings.Fields(line)...)
	cmd.ExtraFiles = files
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s %s: %w: %s", name, line, err, out)
	}
	return nil
}

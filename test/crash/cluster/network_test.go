package cluster

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// networks is the last network ID in use. IDs are not reused, because the kernel may take a while to remove an old network.
var networks int

// network is a bridge that connects the hosts and the test process.
type network struct {
	id    int
	hosts []*host
}

// host is a network namespace with one address.
type host struct {
	net       *network
	n         int
	namespace *os.File
}

func newNetwork(t *testing.T) *network {
	t.Helper()
	networks++
	n := &network{id: networks}
	err := errors.Join(
		ip(nil, "link add %s type bridge", n.bridge()),
		ip(nil, "addr add %s/24 dev %s", n.address(200), n.bridge()),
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

func (n *network) bridge() string       { return fmt.Sprintf("br%d", n.id) }
func (n *network) address(h int) string { return fmt.Sprintf("10.77.%d.%d", n.id, h) }
func (h *host) address() string         { return h.net.address(h.n) }
func (h *host) hardware(nobody bool) string {
	return fmt.Sprintf("02:00:00:%02x:%02x:%02x", truth[nobody], h.net.id, h.n)
}

var truth = map[bool]int{true: 1}

// add adds a host that can reach all other hosts.
func (n *network) add() (*host, error) {
	h := &host{net: n, n: len(n.hosts) + 1}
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
		ip(h, "addr add %s/24 dev eth0", h.address()),
		ip(h, "link set eth0 up"),
	)
	n.hosts = append(n.hosts, h)
	for _, other := range n.hosts {
		if other != h {
			err = errors.Join(err, h.reach(other, true), other.reach(h, true))
		}
	}
	return h, err
}

// reach allows or drops the packets from h to another host. To drop them, it maps that host's IP to an unused MAC address.
func (h *host) reach(other *host, ok bool) error {
	return ip(h, "neigh replace %s lladdr %s nud permanent dev eth0", other.address(), other.hardware(!ok))
}

// heal removes all partitions and delays.
func (n *network) heal() error {
	var errs []error
	for _, h := range n.hosts {
		for _, other := range n.hosts {
			if other != h {
				errs = append(errs, h.reach(other, true))
			}
		}
		_ = tc(h, "qdisc del dev eth0 root") // an error only means that the link had no delay
	}
	return errors.Join(errs...)
}

// slow delays the hosts' packets and drops some. It tries two tc queueing disciplines, and returns the first that the kernel accepts.
func (n *network) slow() (string, error) {
	var last error
	for _, how := range []string{"netem delay 40ms 20ms loss 3%", "tbf rate 3mbit burst 8kb latency 150ms"} {
		last = nil
		for _, h := range n.hosts {
			last = errors.Join(last, tc(h, "qdisc replace dev eth0 root %s", how))
		}
		if last == nil {
			return how, nil
		}
	}
	return "", last
}

// inNamespace runs f in h's network namespace, on a thread that exits afterwards. If h is nil, f runs in the test's namespace.
func inNamespace(h *host, f func() error) error {
	done := make(chan error, 1)
	go func() {
		runtime.LockOSThread() // never unlocked, so no other goroutine inherits the namespace
		if h != nil {
			if err := unix.Setns(int(h.namespace.Fd()), unix.CLONE_NEWNET); err != nil {
				done <- fmt.Errorf("enter a network namespace: %w", err)
				return
			}
		}
		done <- f()
	}()
	return <-done
}

func ip(h *host, format string, args ...any) error {
	return inNamespace(h, func() error { return command(nil, "ip", format, args...) })
}

// ipWith runs the "ip" command, and passes it the given file as file descriptor 3.
func ipWith(file *os.File, format string, args ...any) error {
	return command([]*os.File{file}, "ip", format, args...)
}

func tc(h *host, format string, args ...any) error {
	return inNamespace(h, func() error { return command(nil, "tc", format, args...) })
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

package setupcmd_test

import (
	"context"
	"net"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/command"
	platform "github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/testing/slow"
)

// privacyNetwork is the loopback network, but claims that its routes begin at a temporary address.
type privacyNetwork struct{ platform.Network }

func (n privacyNetwork) Dial(ctx context.Context, d *net.Dialer, network, address string) (net.Conn, error) {
	conn, err := n.Network.Dial(ctx, d, network, address)
	if err == nil && network == "udp" {
		conn = temporaryConn{conn}
	}
	return conn, err
}

// Listen keeps the check of the ports away from the default ones.
func (n privacyNetwork) Listen(ctx context.Context, c *net.ListenConfig, network, _ string) (net.Listener, error) {
	return n.Network.Listen(ctx, c, network, "127.0.0.1:0")
}

// openNetwork reaches the addresses of privacyNetwork.
type openNetwork struct{ platform.Network }

func (n openNetwork) Dial(ctx context.Context, d *net.Dialer, network, address string) (net.Conn, error) {
	if !strings.HasPrefix(address, "[2001:db8:") {
		return n.Network.Dial(ctx, d, network, address)
	}
	conn, _ := net.Pipe()
	return conn, nil
}

type temporaryConn struct{ net.Conn }

func (temporaryConn) LocalAddr() net.Addr { return &net.UDPAddr{IP: net.ParseIP("2001:db8::abcd")} }

func TestJoinChoosesAStableAddress(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	a, b, proc := inDir(t, "a"), inDir(t, "b"), t.TempDir()
	a.system.Network = openNetwork{a.system.Net()}
	a.init().want(t, 0)
	a.serve()
	b.prepare = func(p *command.Program) { p.Proc, p.Machine.Network = proc, privacyNetwork{p.Machine.Net()} }
	join := []string{"join", a.invite(), "--name=b", "--dry-run"}
	const temporary, stable = "20010db800000000000000000000abcd 02 40 00 01 eth0\n", "20010db8000000000000000000000002 02 40 00 00 eth0\n"

	write(t, proc+"/net/if_inet6", temporary+stable)
	b.here(join...).want(t, 0, "https://[2001:db8::2]:2379", "https://[2001:db8::2]:2380")
	b.here(append(join, "--address=2001:db8::abcd")...).want(t, 0, "is temporary", "https://[2001:db8::abcd]:2379")
	write(t, proc+"/net/if_inet6", temporary)
	b.here(join...).want(t, 1, "only temporary or deprecated")
}

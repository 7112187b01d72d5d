package server_test

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// moody is a machine whose new connections fare as the test says. Every address leads to its loopback.
type moody struct {
	machine.Network
	mood, addresses atomic.Value
}

const (
	prompt     = "prompt"
	slowAnswer = "slow answer"
	slowDNS    = "slow DNS"
	starved    = "starved"
	dropping   = "dropping"
)

// slowness is more than a status waits, and less than a regular check does.
const slowness = 4 * time.Second

func newMoody(m *nt.Members, addresses string) *moody {
	w := &moody{Network: m.Machine.Network}
	w.mood.Store(prompt)
	w.addresses.Store(addresses)
	m.Machine.Network, m.Machine.Scheduler = w, w
	return w
}

func (w *moody) Yield() {
	if w.mood.Load() == starved {
		time.Sleep(60 * time.Millisecond)
	}
}

func (w *moody) InterfaceAddrs() (all []net.Addr, _ error) {
	for text := range strings.FieldsSeq(w.addresses.Load().(string)) {
		ip, network, _ := net.ParseCIDR(text)
		all = append(all, &net.IPNet{IP: ip, Mask: network.Mask})
	}
	return all, nil
}

func (w *moody) Dial(ctx context.Context, d *net.Dialer, network, address string) (net.Conn, error) {
	to, _ := netip.ParseAddrPort(address)
	failed := &net.OpError{Op: "dial", Net: network, Addr: net.TCPAddrFromAddrPort(to), Err: context.DeadlineExceeded}
	mood := w.mood.Load()
	switch {
	case mood == slowDNS:
		select {
		case <-time.After(slowness):
		case <-ctx.Done():
			failed.Err = &net.DNSError{Name: "slow.test", IsTimeout: true}
			return nil, failed
		}
	case mood == starved, mood == dropping && !to.Addr().IsLoopback():
		<-ctx.Done()
		return nil, failed
	}
	conn, err := w.Network.Dial(ctx, d, network, fmt.Sprint("127.0.0.1:", to.Port()))
	if err == nil && mood == slowAnswer {
		conn = &slowConn{Conn: conn, ctx: ctx}
	}
	return conn, err
}

type slowConn struct {
	net.Conn
	ctx context.Context
}

func (c *slowConn) Read(p []byte) (int, error) {
	select {
	case <-time.After(slowness):
		return c.Conn.Read(p)
	case <-c.ctx.Done():
		return 0, context.DeadlineExceeded
	}
}

func TestSlowAnswerIsNotMissing(t *testing.T) {
	for _, mood := range []string{slowAnswer, slowDNS, starved} {
		bubble.Run(t, mood, func(t *testing.T) {
			m := nt.NewMembers(t, 2)
			w := newMoody(&m, "")
			nodes, _ := m.Start(t)
			time.Sleep(5 * time.Second)
			wantPromises(t, nodes[0], "", "")
			w.mood.Store(mood)
			for range 6 { // the regular checks run too
				answer := askPromises(t, nodes[0])
				if answer[condition.Restart].State != condition.NotKnown || nodes[0].Conditions().Holds(condition.URLUnusable) {
					t.Fatalf("got %+v and %v", answer[condition.Restart], nodes[0].Conditions().All())
				}
				time.Sleep(20 * time.Second)
			}
			w.mood.Store(prompt)
			time.Sleep(10 * time.Second)
			wantPromises(t, nodes[0], "", "")
		})
	}
}

func TestOwnAddresses(t *testing.T) {
	const foreign = " is not an address of this machine, which has "
	for name, c := range map[string]struct{ advertised, before, after, mood, want string }{
		"a new lease":                {"10.0.0.5", "10.0.0.5/24", "172.17.0.1/16 10.0.0.9/24", dropping, "10.0.0.5" + foreign + "172.17.0.1 and 10.0.0.9"},
		"a public address":           {"192.0.2.1", "192.0.2.1/24", "10.0.0.9/24", dropping, "192.0.2.1" + foreign + "10.0.0.9"},
		"before the start":           {"192.0.2.1", "192.0.2.9/24 10.0.0.9/24", "192.0.2.9/24 10.0.0.9/24", dropping, "192.0.2.1" + foreign + "192.0.2.9"},
		"before it, in another net":  {"192.0.2.1", "198.51.100.9/24", "198.51.100.9/24", dropping, "192.0.2.1" + foreign + "198.51.100.9"},
		"no address at all":          {"10.0.0.5", "10.0.0.5/24", "", dropping, "which has no address on any network"},
		"a firewall":                 {"10.0.0.5", "10.0.0.5/24", "10.0.0.5/24", dropping, "nothing responds. The server listens on http://0.0.0.0:70"},
		"NAT":                        {"192.0.2.1", "10.0.0.5/24", "10.0.0.9/24", dropping, ""},
		"a load balancer":            {"10.0.0.100", "10.0.0.5/24", "10.0.0.9/24", prompt, ""},
		"a busy machine behind that": {"10.0.0.100", "10.0.0.5/24", "10.0.0.5/24", starved, ""},
		"a virtual IP":               {"10.0.0.100", "10.0.0.5/24 10.0.0.100/32", "10.0.0.5/24", prompt, ""},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			m := nt.NewMembers(t, 1)
			w := newMoody(&m, c.before)
			w.mood.Store(c.mood)
			n, _ := m.StartOne(t, 0, "--listen-client-urls=http://0.0.0.0:70", "--advertise-client-urls=http://"+c.advertised+":70")
			time.Sleep(5 * time.Second)
			w.addresses.Store(c.after)
			wantURLs(t, n, c.want)
		})
	}
}

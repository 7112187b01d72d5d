package server_test

import (
	"context"
	"fmt"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/testcert"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

func askPromises(t *testing.T, n *nt.Node) condition.Answer {
	return n.Conditions().Ask(t.Context(), condition.Question{Effort: condition.Full, Within: 3 * time.Second})
}

// wantURLs asks a server. The text is a part of url_unusable, or "" if that condition must not hold.
func wantURLs(t *testing.T, n *nt.Node, want string) {
	t.Helper()
	wantPromises(t, n, "", "") // a probe is no evidence for either
	got := ""
	for _, c := range n.Conditions().All() {
		if c.Name == condition.URLUnusable {
			got = c.Error()
		}
	}
	if (got == "") != (want == "") || !strings.Contains(got, want) {
		t.Errorf("url_unusable is %q, want %q", got, want)
	}
}

// wantPromises asks a server. Each text is a part of the cause that breaks the promise, or "" if it must be kept.
func wantPromises(t *testing.T, n *nt.Node, serves, restart string) {
	t.Helper()
	answer := askPromises(t, n)
	for p, want := range map[condition.Promise]string{condition.Serves: serves, condition.Restart: restart} {
		e, causes := answer[p], ""
		for _, c := range e.Against {
			causes += string(c.Name) + ": " + c.Error() + "\n"
		}
		kept := e.State == condition.Kept || strings.Contains(e.Text, "tmpfs") // where the test's files may be
		if (want == "") != kept || !strings.Contains(causes, want) {
			t.Errorf("%s is %s (%s%s), want %q", p, e.State, e.Text, causes, want)
		}
	}
}

// wantRestart is for a member that the others refuse, and that therefore does not serve.
func wantRestart(t *testing.T, n *nt.Node, cause string) {
	t.Helper()
	if e := askPromises(t, n)[condition.Restart]; !strings.Contains(fmt.Sprint(e.Against), cause) {
		t.Errorf("restart is %+v, want %q", e, cause)
	}
}

// firewall drops new connections to one address.
type firewall struct {
	machine.Network
	blocked atomic.Value
	dials   atomic.Int64
}

func (f *firewall) Dial(ctx context.Context, d *net.Dialer, network, address string) (net.Conn, error) {
	f.dials.Add(1)
	if f.blocked.Load() != address {
		return f.Network.Dial(ctx, d, network, address)
	}
	<-ctx.Done()
	host, _, _ := net.SplitHostPort(address)
	return nil, &net.OpError{Op: "dial", Net: network, Addr: &net.TCPAddr{IP: net.ParseIP(host)}, Err: ctx.Err()}
}

// tlsCluster has three members. Each has TLS files of its own.
type tlsCluster struct {
	nt.Members
	t     *testing.T
	ca    *testcert.Cert
	wall  firewall
	dirs  [3]*testcert.Dir
	nodes [3]*nt.Node
	stops [3]func()
}

func newTLSCluster(t *testing.T) *tlsCluster {
	c := &tlsCluster{Members: nt.NewMembers(t, 3), t: t, ca: testcert.Root("ca")}
	c.wall.Network, c.Machine.Network = c.Machine.Network, &c.wall
	for i := range c.dirs {
		c.Peers[i] = strings.Replace(c.Peers[i], "http", "https", 1)
		c.dirs[i] = testcert.NewDir(t, t.TempDir())
		c.trust(i, c.ca.PEM())
		c.renew(i, c.ca)
		c.dirs[i].Revoke()
	}
	for i := range c.dirs {
		c.start(i)
	}
	c.wantWell()
	return c
}

func (c *tlsCluster) start(i int, more ...string) {
	d := c.dirs[i]
	c.nodes[i], c.stops[i] = c.StartOne(c.t, i, append(more, "--peer-cert-file="+d.File("peer.crt"), "--peer-key-file="+d.File("peer.key"),
		"--peer-trusted-ca-file="+d.File("ca.crt"), "--peer-crl-file="+d.File("crl"))...)
	time.Sleep(5 * time.Second)
}

func (c *tlsCluster) trust(i int, pem string) {
	assert.OK(c.t, os.WriteFile(c.dirs[i].File("ca.crt"), []byte(pem), 0o600))
}

func (c *tlsCluster) renew(i int, ca *testcert.Cert, more ...testcert.Option) *testcert.Cert {
	cert := ca.Client("peer", append(more, testcert.BothUses, testcert.Hosts("127.0.0.1"))...)
	c.dirs[i].Save("peer", cert)
	return cert
}

func (c *tlsCluster) wantWell() {
	c.t.Helper()
	for _, n := range c.nodes {
		wantPromises(c.t, n, "", "")
	}
}

func TestPeerCertificateOfWrongCA(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c := newTLSCluster(t)
		c.renew(0, testcert.Root("wrong"))
		cause := c.dirs[0].File("peer.crt") + " is not trusted"
		wantPromises(t, c.nodes[0], "", cause)
		c.stops[1]()
		wantPromises(t, c.nodes[2], "", "") // a member that is down is no fault of a URL
		c.start(1)
		wantPromises(t, c.nodes[1], "", "") // n0 has kept its certificate

		c.stops[0]()
		c.start(0)
		time.Sleep(30 * time.Second) // until the regular checks have run
		for i, n := range c.nodes {
			if !n.Conditions().Holds(condition.CertificateUnusable) || !n.Conditions().Holds(condition.MemberAway) {
				t.Errorf("n%d has only %v", i, n.Conditions().All())
			}
		}
		wantRestart(t, c.nodes[0], cause)
		wantPromises(t, c.nodes[1], "", "certificate of n0")
		c.renew(0, c.ca)
		time.Sleep(5 * time.Second)
		c.wantWell()
	})
}

func TestFaultsBehindOpenConnections(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c, other := newTLSCluster(t), testcert.Root("other")
		c.trust(0, other.PEM())
		c.renew(0, other)
		wantPromises(t, c.nodes[0], "", "unknown CA")
		c.trust(0, other.PEM()+c.ca.PEM())
		wantPromises(t, c.nodes[0], "", c.dirs[0].File("peer.crt"))

		c.dirs[1].Revoke(c.renew(0, c.ca))
		wantPromises(t, c.nodes[0], "", "n1 refuses")
		wantPromises(t, c.nodes[1], "", "n0 is revoked")

		c.renew(0, c.ca, func(c *testcert.Cert) { c.NotAfter = time.Now().Add(3 * time.Second) })
		c.wantWell()
		time.Sleep(4 * time.Second)
		wantPromises(t, c.nodes[0], "", "expired")
		c.renew(0, c.ca)

		c.wall.blocked.Store(strings.TrimPrefix(c.Peers[1], "https://"))
		wantPromises(t, c.nodes[0], "", c.Peers[1]+" fails: nothing responds")
		c.wall.blocked.Store("")
		c.wantWell()
		before := c.wall.dials.Load()
		c.nodes[0].Conditions().Ask(t.Context(), condition.Question{Effort: condition.Light, Within: time.Second})
		assert.Equal(t, c.wall.dials.Load(), before)

		c.stops[0]()
		c.dirs[0].Save("out", c.ca.Client("out", testcert.Hosts("::1")))
		c.start(0, "--peer-client-cert-file="+c.dirs[0].File("out.crt"), "--peer-client-key-file="+c.dirs[0].File("out.key"))
		wantRestart(t, c.nodes[0], "out.crt: the other side closes the connection after the TLS handshake")
	})
}

func TestRotationOfPeerCA(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		c, next := newTLSCluster(t), testcert.Root("next")
		for _, step := range []func(int){
			func(i int) { c.trust(i, c.ca.PEM()+next.PEM()) }, func(i int) { c.renew(i, next) }, func(i int) { c.trust(i, next.PEM()) },
		} {
			for i := range c.nodes {
				step(i)
				wantPromises(t, c.nodes[i], "", "")
			}
		}
		c.stops[1]()
		c.stops[2]()
		assert.Equal(t, askPromises(t, c.nodes[0])[condition.Restart].State.Well(), true)
		c.renew(0, next)
		assert.Equal(t, askPromises(t, c.nodes[0])[condition.Restart].State, condition.NotKnown)
	})
}

func TestAdvertisedClientURLs(t *testing.T) {
	const plain, secure = "http://0.0.0.0:70", "https://0.0.0.0:70"
	for name, c := range map[string]struct{ listen, advertise, want string }{
		"right":         {secure, "https://127.0.0.1:70", ""},
		"default":       {"http://127.0.0.1:70", "http://localhost:2379", ""},
		"any port":      {"http://127.0.0.1:0", "http://127.0.0.1:1", ""},
		"wrong port":    {plain, "http://u:secret@127.0.0.1:71", "http://127.0.0.1:71 fails: connection refused. The server listens on http://0.0.0.0:70"},
		"wrong host":    {plain, "http://typo.test:70", "DNS gives no address for typo.test"},
		"wrong scheme":  {secure, "http://127.0.0.1:70", "http://127.0.0.1:70 fails"},
		"metrics port":  {plain, "http://127.0.0.1:73", "metrics"},
		"missing name":  {secure, "https://localhost:70", "the server's certificate lacks the name localhost. Replace"},
		"only loopback": {"http://127.0.0.1:70", "http://192.0.2.1:70", "nothing responds"},
	} {
		bubble.Run(t, name, func(t *testing.T) {
			m, d := nt.NewMembers(t, 1), testcert.NewDir(t, t.TempDir())
			wall := &firewall{Network: m.Machine.Network}
			wall.blocked.Store("192.0.2.1:70")
			m.Machine.Network = wall
			d.Issue("s", "127.0.0.1")
			n, _ := m.StartOne(t, 0, "--listen-client-urls="+c.listen, "--advertise-client-urls="+c.advertise,
				"--listen-metrics-urls=http://127.0.0.1:73", "--cert-file="+d.File("s.crt"), "--key-file="+d.File("s.key"))
			time.Sleep(5 * time.Second)
			wantURLs(t, n, c.want)
		})
	}
}

// Only the regular checks wait long enough to tell a silent URL from a slow one.
func TestURLThatAcceptsNothing(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		bubble.Listen(t, "127.0.0.1:72")
		n, _ := nt.NewMembers(t, 1).StartOne(t, 0, "--listen-client-urls=http://0.0.0.0:70", "--advertise-client-urls=http://127.0.0.1:72")
		time.Sleep(5 * time.Second)
		wantURLs(t, n, "")
		time.Sleep(time.Minute)
		wantURLs(t, n, "never responds. The server listens on http://0.0.0.0:70")
	})
}

func TestExpiryOfServerCertificate(t *testing.T) {
	bubble.Test(t, func(t *testing.T) {
		m, d := nt.NewMembers(t, 1), testcert.NewDir(t, t.TempDir())
		m.Clients[0] = "https://localhost:70"
		d.Save("s", d.CA.Server("localhost", func(c *testcert.Cert) { c.NotAfter = time.Now().Add(10 * time.Second) }))
		n, _ := m.StartOne(t, 0, "--cert-file="+d.File("s.crt"), "--key-file="+d.File("s.key"))
		time.Sleep(5 * time.Second)
		d.Save("s", d.CA.Server("localhost", testcert.Expired))
		wantPromises(t, n, "", "certificate_unusable")
		time.Sleep(10 * time.Second)
		wantPromises(t, n, "s.crt has expired", "s.crt has expired")
		d.Issue("s", "localhost")
		wantPromises(t, n, "", "")
	})
}

// TestProbesAreQuiet uses real sockets, where unread bytes cause a reset.
func TestProbesAreQuiet(t *testing.T) {
	d := testcert.NewDir(t, t.TempDir())
	d.Save("s", testcert.Root("other").Server("s", testcert.Hosts("127.0.0.1")))
	files := "--cert-file=" + d.File("s.crt") + " --key-file=" + d.File("s.key") + " --trusted-ca-file=" + d.File("ca.crt")
	for _, flags := range []string{files, files + " --tls-max-version=TLS1.2", "--auto-tls"} {
		m, log := nt.NewMembers(t, 1), new(testlog.Log)
		m.Clients[0] += "," + strings.Replace(nt.FreeURL(t), "http", "https", 1)
		opts, err := m.Options(0, "new", strings.Fields(flags+" --datastore=memory:")...)
		assert.OK(t, err)
		n := nt.Must[*nt.Node](t)(nt.Open(t.Context(), opts, log.Logger()))
		stop := nt.Run(t, n)
		nt.AwaitReady(t, n)
		await.Until(t, "the promise", func() bool { return askPromises(t, n)[condition.Serves].State == condition.Kept })
		stop()
		for line := range strings.Lines(log.String()) {
			if strings.Contains(line, "rejected connection") && !strings.Contains(line, "DEBUG") {
				t.Errorf("%s: %s", flags, line)
			}
		}
	}
}

package cluster_test

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"testing"

	"golang.org/x/net/dns/dnsmessage"

	"github.com/keelson-io/keelson/server/config"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/ports"
)

// Without an authority for peers, a certificate must name the discovery domain. Go verifies the name that it asks the server for.
func TestSRVPeersAreVerifiedByDomain(t *testing.T) {
	file, _ := nt.CertificateOf(t, "n0")
	for _, c := range []struct {
		flags []string
		want  string
	}{
		{nil, "a.test"},
		{[]string{"--initial-cluster-state=existing"}, "a.test"},
		{[]string{"--peer-trusted-ca-file=" + file}, "n1.a.test"},
	} {
		t.Run(c.want, func(t *testing.T) {
			own, other := ports.Address(t), ports.Address(t)
			asked := askedNames(t, other)
			records := map[string][]dnsmessage.ResourceBody{}
			for host, address := range map[string]string{"n0.a.test.": own, "n1.a.test.": other} {
				const service = "_etcd-server-ssl._tcp.a.test."
				at := netip.MustParseAddrPort(address)
				records[service] = append(records[service], &dnsmessage.SRVResource{Port: at.Port(), Target: dnsmessage.MustNewName(host)})
				records[host] = []dnsmessage.ResourceBody{&dnsmessage.AResource{A: at.Addr().As4()}}
			}
			resolve(t, records)
			client := nt.FreeURL(t)
			opts, _, err := config.Load(config.Input{Args: append(c.flags,
				"--name=n0", "--data-dir="+t.TempDir(), "--listen-client-urls="+client, "--advertise-client-urls="+client, "--discovery-srv=a.test",
				"--listen-peer-urls=https://"+own, "--initial-advertise-peer-urls=https://"+own, "--peer-cert-file="+file, "--peer-key-file="+file,
			)})
			if err != nil {
				t.Fatal(err)
			}
			ctx, cancel := context.WithCancel(nt.Patient(t))
			ended := make(chan struct{})
			go func() {
				defer close(ended)
				if n, err := nt.Open(ctx, opts, slog.New(slog.DiscardHandler)); err == nil {
					_ = errors.Join(n.Run(ctx), n.Close())
				}
			}()
			select {
			case name := <-asked:
				if name != c.want {
					t.Errorf("the member verifies %q", name)
				}
			case <-ctx.Done():
				t.Error("the member does not connect")
			}
			cancel()
			<-ended
		})
	}
}

// askedNames listens at an address, and reports the server name of the first TLS handshake. It fails all handshakes.
func askedNames(t *testing.T, address string) <-chan string {
	t.Helper()
	l := nt.Must[net.Listener](t)(net.Listen("tcp", address))
	t.Cleanup(func() { l.Close() })
	asked := make(chan string, 1)
	config := &tls.Config{GetCertificate: func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
		select {
		case asked <- hello.ServerName:
		default:
		}
		return nil, errors.New("no certificate")
	}}
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			_ = tls.Server(conn, config).HandshakeContext(t.Context())
			conn.Close()
		}
	}()
	return asked
}

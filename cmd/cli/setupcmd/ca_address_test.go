package setupcmd

import (
	"net"
	"testing"

	"github.com/keelson-io/keelson/cmd/cli/installed"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

func TestStatusUsesACertifiedAddress(t *testing.T) {
	for network, want := range map[string]string{"10.0.0.0/8": "10.0.0.1", "0.0.0.0/0": loopback} {
		_, permitted, _ := net.ParseCIDR(network)
		root := testcert.Root("corp", func(c *testcert.Cert) { c.PermittedIPRanges = []*net.IPNet{permitted} })
		s := &setup{at: address{"10.0.0.1", defaultPort}, place: new(installed.Layout)}
		s.place.PKIDir = t.TempDir()
		self := pki.Self{Name: "a", Address: trust.Address{ClientURL: s.at.clientURL()}}
		if err := (pki.Founder{Dir: s.place.PKIDir, Self: self, CA: &trust.Signer{Cert: root.Certificate, Key: root.Key}}).Found(t.Context()); err != nil {
			t.Fatal(err)
		}
		if got := s.certifiedAddress().host; got != want {
			t.Errorf("with a CA for %s the status asks %s, want %s", network, got, want)
		}
	}
}

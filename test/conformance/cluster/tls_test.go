package cluster

import (
	"context"
	"errors"
	"net/url"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/listen"
)

// TestToPeerTLS moves the peer URLs to https, following "Change from http to https" in docs/every-day/security.md.
// Every member must accept writes at every step, even between the change of a member's URL and that member's restart.
func TestToPeerTLS(t *testing.T) {
	c := newCluster(t)
	// All members share one self-signed certificate.
	pair, err := listen.SelfSigned(t.TempDir(), []url.URL{{Scheme: "https", Host: "127.0.0.1"}}, 1)
	if err != nil {
		t.Fatal(err)
	}
	files := []string{"--peer-cert-file=" + pair.CertFile, "--peer-key-file=" + pair.KeyFile, "--peer-trusted-ca-file=" + pair.CertFile, "--peer-client-cert-auth"}
	c.writeToAll()
	for _, n := range c.nodes {
		c.restart(n, files...)
		c.writeToAll()
	}
	for i, n := range c.nodes {
		n.PeerURL = strings.Replace(n.PeerURL, "http:", "https:", 1)
		ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
		defer cancel()
		if _, err := c.nodes[(i+1)%3].MemberUpdate(ctx, &pb.MemberUpdateRequest{ID: n.id, PeerURLs: []string{n.PeerURL}}); err != nil {
			t.Fatal(err)
		}
		c.writeToAll()
		c.restart(n, append([]string{"--listen-peer-urls=" + n.PeerURL, "--initial-advertise-peer-urls=" + n.PeerURL}, files...)...)
		c.writeToAll()
	}
	for _, n := range c.nodes {
		l, err := n.MemberList(t.Context(), &pb.MemberListRequest{Linearizable: true})
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range l.Members {
			if len(m.PeerURLs) != 1 || !strings.HasPrefix(m.PeerURLs[0], "https:") {
				t.Errorf("member %v, want one https peer URL", m)
			}
		}
	}
}

// restart stops a member and starts it with these flags.
func (c *cluster) restart(n *node, flags ...string) {
	c.t.Helper()
	if err := errors.Join(n.Stop(), n.StartWith(c.t.Context(), flags...)); err != nil {
		c.t.Fatal(err)
	}
}

// writeToAll waits until every member has accepted a write.
func (c *cluster) writeToAll() {
	c.t.Helper()
	for _, n := range c.nodes {
		c.until("a write by "+n.Name, func(ctx context.Context) bool {
			_, err := n.Put(ctx, &pb.PutRequest{Key: []byte(n.Name)})
			return err == nil
		})
	}
}

package cluster_test

import (
	"context"
	"log/slog"
	"net"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/dns/dnsmessage"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// Members that stop before the first election remember each other, without the discovery service.
//
// This test runs in real time, so it is not parallel: under the race detector it would share one thread with busy bubbles.
func TestDiscoveredBeforeALeader(t *testing.T) {
	slow.Test(t)
	service := newMembers(t, 1)
	s, err := service.Open(t, 0, config.ClusterStateNew)
	if err != nil {
		t.Fatal(err)
	}
	stop := nt.Run(t, s)
	await.Until(t, "the registry to take the cluster's size", func() bool {
		_, err := s.Data.Do(t.Context(), &pb.PutRequest{Key: []byte("/_etcd/registry/t/_config/size"), Value: []byte("3")}, 1)
		return err == nil
	})
	m := newMembers(t, 3)
	start := func() []*nt.Node {
		t.Helper()
		nodes := make([]*nt.Node, len(m.Names))
		var g errgroup.Group
		for i := range nodes {
			opts, _, err := config.Load(config.Input{Args: []string{
				"--name=" + m.Names[i], "--data-dir=" + m.Dir[i], "--listen-client-urls=" + m.Clients[i], "--advertise-client-urls=" + m.Clients[i],
				"--listen-peer-urls=" + m.Peers[i], "--initial-advertise-peer-urls=" + m.Peers[i], "--discovery-token=t", "--discovery-endpoints=" + strings.Join(service.Clients, ","),
			}})
			if err != nil {
				t.Fatal(err)
			}
			g.Go(func() (err error) {
				nodes[i], err = nt.Open(t.Context(), opts, slog.New(slog.DiscardHandler))
				return err
			})
		}
		if err := g.Wait(); err != nil {
			t.Fatal(err)
		}
		return nodes
	}
	for _, n := range start() {
		if len(n.Data.Index().Members()) > 0 {
			t.Error("there was a leader already")
		}
		if err := n.Close(); err != nil {
			t.Fatal(err)
		}
	}
	stop()
	nodes := start()
	for _, n := range nodes {
		nt.Run(t, n)
	}
	for _, n := range nodes {
		await.Until(t, "three members", func() bool { return len(n.Group.Members()) == 3 })
	}
}

// Members find each other by SRV records. A member without a record does not start.
func TestDiscoverBySRV(t *testing.T) {
	slow.Test(t)
	m := newMembers(t, 4)
	records := map[string][]dnsmessage.ResourceBody{}
	for i, name := range m.Names[:3] {
		u, err := url.Parse(m.Peers[i])
		if err != nil {
			t.Fatal(err)
		}
		port, err := strconv.ParseUint(u.Port(), 10, 16)
		if err != nil {
			t.Fatal(err)
		}
		host := name + ".a.test."
		const service = "_etcd-server-x._tcp.a.test."
		records[service] = append(records[service], &dnsmessage.SRVResource{Port: uint16(port), Target: dnsmessage.MustNewName(host)})
		records[host] = []dnsmessage.ResourceBody{&dnsmessage.AResource{A: [4]byte{127, 0, 0, 1}}}
	}
	resolve(t, records)
	open := func(i int, domain string) (*nt.Node, error) {
		opts, _, err := config.Load(config.Input{Args: []string{
			"--name=" + m.Names[i], "--data-dir=" + m.Dir[i], "--listen-client-urls=" + m.Clients[i], "--advertise-client-urls=" + m.Clients[i],
			"--listen-peer-urls=" + m.Peers[i], "--initial-advertise-peer-urls=" + m.Peers[i], "--discovery-srv=" + domain, "--discovery-srv-name=x",
		}})
		if err != nil {
			t.Fatal(err)
		}
		return nt.Open(t.Context(), opts, slog.New(slog.DiscardHandler))
	}
	for domain, says := range map[string]string{"a.test": `cannot find local etcd member "n3" in SRV records`, "b.test": "no such host"} {
		n, err := open(3, domain)
		if err == nil {
			_ = n.Close()
		}
		if err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%s: %v, want %s", domain, err, says)
		}
	}
	var nodes []*nt.Node
	for i := range 3 {
		n, err := open(i, "a.test")
		if err != nil {
			t.Fatal(err)
		}
		nt.Run(t, n)
		nodes = append(nodes, n)
	}
	for _, n := range nodes {
		await.Until(t, "the names of all three members", func() bool {
			var names []string
			for _, m := range n.Group.Members() {
				names = append(names, m.Name)
			}
			slices.Sort(names)
			return slices.Equal(names, m.Names[:3])
		})
	}
}

// resolve serves these DNS records to this process until the test ends. No other machine is asked.
func resolve(t *testing.T, records map[string][]dnsmessage.ResourceBody) {
	t.Helper()
	server, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	before := net.DefaultResolver
	t.Cleanup(func() {
		net.DefaultResolver = before
		server.Close()
	})
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "udp", server.LocalAddr().String())
	}}
	go func() {
		b := make([]byte, 1500)
		for {
			n, from, err := server.ReadFrom(b)
			if err != nil {
				return
			}
			var m dnsmessage.Message
			if m.Unpack(b[:n]) != nil || len(m.Questions) != 1 {
				continue
			}
			if answer, err := answerTo(m, records).Pack(); err == nil {
				_, _ = server.WriteTo(answer, from)
			}
		}
	}()
}

func answerTo(m dnsmessage.Message, records map[string][]dnsmessage.ResourceBody) *dnsmessage.Message {
	q := m.Questions[0]
	a := &dnsmessage.Message{Header: dnsmessage.Header{ID: m.ID, Response: true, Authoritative: true}, Questions: m.Questions}
	found := records[q.Name.String()]
	if found == nil {
		a.RCode = dnsmessage.RCodeNameError
	}
	for _, body := range found {
		kind := dnsmessage.TypeA
		if _, ok := body.(*dnsmessage.SRVResource); ok {
			kind = dnsmessage.TypeSRV
		}
		if kind == q.Type {
			a.Answers = append(a.Answers, dnsmessage.Resource{Header: dnsmessage.ResourceHeader{Name: q.Name, Type: kind, Class: q.Class, TTL: 1}, Body: body})
		}
	}
	return a
}

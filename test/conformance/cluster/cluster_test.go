package cluster

import (
	"context"
	"flag"
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/ports"
)

var (
	server  = flag.String("server", "keelson", "the binary under test; etcd proves the answers")
	rewrite = flag.Bool("rewrite", false, "write etcd's answers down")
)

const answers = "testdata/etcd.txt"

// TestMembers runs the membership changes in script_test.go and compares the answers with etcd's recorded answers.
func TestMembers(t *testing.T) {
	c := newCluster(t)
	c.play()
	if t.Failed() {
		return
	}
	if *rewrite && *server == "etcd" {
		if err := os.WriteFile(answers, []byte(strings.Join(c.lines, "\n")+"\n"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	b, err := os.ReadFile(answers)
	if err != nil {
		t.Fatal(err)
	}
	want := strings.Split(strings.TrimSpace(string(b)), "\n")
	for i := range max(len(want), len(c.lines)) {
		switch {
		case i >= len(want):
			t.Errorf("not in %s: %s", answers, c.lines[i])
		case i >= len(c.lines):
			t.Errorf("not asked: %s", want[i])
		case want[i] != c.lines[i]:
			t.Errorf("\n   %s\netcd:\n   %s", c.lines[i], want[i])
		}
	}
}

// node is one server and its gRPC clients.
type node struct {
	*launch.Server
	id   uint64
	conn *grpc.ClientConn
	pb.ClusterClient
	pb.MaintenanceClient
	pb.KVClient
}

// cluster holds the servers under test and their recorded answers.
type cluster struct {
	t     *testing.T
	nodes []*node
	lines []string
}

func newCluster(t *testing.T) *cluster {
	t.Helper()
	c := &cluster{t: t}
	for _, s := range launch.RunCluster(t, 3, launch.Options{Binary: *server}) {
		c.connect(s)
	}
	return c
}

func (c *cluster) connect(s *launch.Server) *node {
	c.t.Helper()
	conn := s.Dial(c.t)
	n := &node{
		Server: s, conn: conn,
		ClusterClient: pb.NewClusterClient(conn), MaintenanceClient: pb.NewMaintenanceClient(conn), KVClient: pb.NewKVClient(conn),
	}
	c.nodes = append(c.nodes, n)
	n.id = c.status(n).Header.MemberId
	return n
}

// join starts a server that was already added as a member with peerURL.
func (c *cluster) join(name, peerURL string) *node {
	c.t.Helper()
	var all []string
	for _, n := range c.nodes {
		all = append(all, n.Name+"="+n.PeerURL)
	}
	all = append(all, name+"="+peerURL)
	return c.connect(launch.Run(c.t, launch.Options{
		Binary: *server, Name: name, PeerURL: peerURL, InitialCluster: strings.Join(all, ","), Flags: []string{"--initial-cluster-state=existing"},
	}))
}

// freeURL returns an unused peer URL.
func (c *cluster) freeURL() string { return "http://" + ports.Address(c.t) }

// waitTimeout limits each wait of the script.
const waitTimeout = 30 * time.Second

// until polls a condition until it holds. A failure shows the script's record.
func (c *cluster) until(what string, done func(ctx context.Context) bool) {
	c.t.Helper()
	await.Success(c.t, what, func(ctx context.Context) error {
		if !done(ctx) {
			return fmt.Errorf("so far:\n%s", strings.Join(c.lines, "\n"))
		}
		return nil
	})
}

func (c *cluster) status(n *node) *pb.StatusResponse {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), waitTimeout)
	defer cancel()
	s, err := n.Status(ctx, &pb.StatusRequest{})
	if err != nil {
		c.t.Fatal(err)
	}
	return s
}

// awaitLeader waits until all nodes agree on a leader. It returns the leader and a follower.
func (c *cluster) awaitLeader() (leader, follower *node) {
	c.t.Helper()
	c.until("a leader", func(context.Context) bool {
		leader, follower = nil, nil
		id := c.status(c.nodes[0]).Leader
		for _, n := range c.nodes {
			s := c.status(n)
			switch {
			case s.Leader != id:
				return false
			case n.id == id:
				leader = n
			case !s.IsLearner:
				follower = n
			}
		}
		return leader != nil
	})
	return leader, follower
}

// awaitAllConnected waits until every node accepts membership changes. A node accepts them once it has been connected to its peers for
// five seconds. To find out, awaitAllConnected tries to add a member with a duplicate peer URL. Only a ready node reports the duplicate.
func (c *cluster) awaitAllConnected() {
	c.t.Helper()
	for _, n := range c.nodes {
		c.until("steady connections", func(ctx context.Context) bool {
			_, err := n.MemberAdd(ctx, &pb.MemberAddRequest{PeerURLs: []string{c.nodes[0].PeerURL}})
			return err != nil && strings.Contains(err.Error(), "Peer URLs already exists")
		})
	}
}

// dropNode takes a removed member out of c.nodes.
func (c *cluster) dropNode(gone *node) {
	c.nodes = slices.DeleteFunc(slices.Clone(c.nodes), func(n *node) bool { return n == gone })
}

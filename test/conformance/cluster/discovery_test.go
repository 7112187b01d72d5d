package cluster

import (
	"context"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// TestDiscovery checks that three members find each other through a discovery service, and restart without it.
// Run it with -server etcd to verify the expected answers.
func TestDiscovery(t *testing.T) {
	for _, service := range []string{"keelson", "etcd"} {
		t.Run("through "+service, func(t *testing.T) {
			s := newService(t, service)
			const token = "one"
			s.put("/_etcd/registry/"+token+"/_config/size", "3")
			c := &cluster{t: t}
			flags := []string{"--discovery-token=" + token, "--discovery-endpoints=" + s.Endpoint}
			var ids []membership.ID
			for i, member := range launch.RunCluster(t, 3, launch.Options{Binary: *server, NoInitialCluster: true, Flags: flags}) {
				n := c.connect(member)
				ids = append(ids, membership.MemberID([]string{n.PeerURL}, token))
				if n.id != uint64(ids[i]) {
					t.Errorf("the id of %s is %x, not %x", n.Name, n.id, ids[i])
				}
			}
			c.writeToAll()
			if got := c.status(c.nodes[0]).Header.ClusterId; got != uint64(membership.ClusterID(ids)) {
				t.Errorf("the cluster's id is %x", got)
			}

			checkStartFails(t, "failed to join discovery cluster (discovery: cluster is full)", flags...)
			checkStartFails(t, "failed to join discovery cluster (discovery: size key not found)", "--discovery-token=none", flags[1])
			s.put("/_etcd/registry/bad/_config/size", "three")
			checkStartFails(t, "failed to join discovery cluster (discovery: size key is bad)", "--discovery-token=bad", flags[1])
			checkStartFails(t, "discovery URL should not be set when joining existing initial cluster", append(flags, "--initial-cluster-state=existing")...)
			s.enableAuth()
			checkStartFails(t, "etcdserver: authentication failed, invalid user ID or password", append(flags, "--discovery-user=root", "--discovery-password=s3cret")...)

			if err := s.Kill(); err != nil {
				t.Fatal(err)
			}
			var again errgroup.Group
			for _, n := range c.nodes {
				if err := n.Kill(); err != nil {
					t.Fatal(err)
				}
			}
			for _, n := range c.nodes {
				again.Go(func() error { return n.Start(t.Context()) })
			}
			if err := again.Wait(); err != nil {
				t.Fatal(err)
			}
			c.writeToAll()
			// The discovery service is down now. The server logs the failure and retries.
			checkStartFails(t, "failed to get cluster size from discovery service", flags...)
		})
	}
}

// checkStartFails starts a server whose discovery must fail. The log must contain the given text, and no password.
func checkStartFails(t *testing.T, says string, flags ...string) {
	t.Helper()
	p, err := launch.Start(t.Context(), launch.Options{Binary: *server, Dir: t.TempDir(), Name: "late", NoInitialCluster: true, Flags: flags, StartTimeout: 8 * time.Second})
	if err == nil {
		t.Errorf("%q: the server started, want an error", flags)
		if err := p.Kill(); err != nil {
			t.Error(err)
		}
		return
	}
	if !strings.Contains(err.Error(), says) || *server == "keelson" && strings.Contains(err.Error(), "s3cret") {
		t.Errorf("%q: %v\nwant %s", flags, err, says)
	}
}

// service is a server that acts as the discovery service.
type service struct {
	*launch.Server
	t *testing.T
	pb.KVClient
	pb.AuthClient
}

func newService(t *testing.T, name string) *service {
	t.Helper()
	p := launch.Run(t, launch.Options{Binary: name})
	conn := p.Dial(t)
	return &service{p, t, pb.NewKVClient(conn), pb.NewAuthClient(conn)}
}

func (s *service) put(key, value string) {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.t.Context(), waitTimeout)
	defer cancel()
	if _, err := s.Put(ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(value)}); err != nil {
		s.t.Fatal(err)
	}
}

func (s *service) enableAuth() {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.t.Context(), waitTimeout)
	defer cancel()
	_, err := s.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "root", Password: "right", Options: &authpb.UserAddOptions{}})
	if err == nil {
		_, err = s.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	}
	if err == nil {
		_, err = s.AuthEnable(ctx, &pb.AuthEnableRequest{})
	}
	if err != nil {
		s.t.Fatal(err)
	}
}

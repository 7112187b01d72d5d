package store_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// queueing is a way to wait for a name, with a lease or with 0.
type queueing func(ctx context.Context, c *clientv3.Client, name string, lease clientv3.LeaseID) error

var queueings = map[string]queueing{
	"lock": func(ctx context.Context, c *clientv3.Client, name string, lease clientv3.LeaseID) error {
		_, err := v3lockpb.NewLockClient(c.ActiveConnection()).Lock(ctx, &v3lockpb.LockRequest{Name: []byte(name), Lease: int64(lease)})
		return err
	},
	"election": func(ctx context.Context, c *clientv3.Client, name string, lease clientv3.LeaseID) error {
		_, err := v3electionpb.NewElectionClient(c.ActiveConnection()).Campaign(ctx, &v3electionpb.CampaignRequest{Name: []byte(name), Lease: int64(lease)})
		return err
	},
}

// awaitQueue waits until a lock or an election has so many keys.
func awaitQueue(t *testing.T, c *clientv3.Client, name string, want int64) {
	t.Helper()
	await.Success(t, fmt.Sprintf("%s to have %d keys", name, want), func(ctx context.Context) error {
		r, err := c.Get(ctx, name+"/", clientv3.WithPrefix(), clientv3.WithCountOnly())
		if err != nil {
			return await.GiveUp(err)
		}
		if r.Count != want {
			return fmt.Errorf("it has %d", r.Count)
		}
		return nil
	})
}

// waitBehind takes a name, and lets a second call wait for it. The channel gets the result of the second call.
func waitBehind(ctx context.Context, t *testing.T, c *clientv3.Client, enter queueing, name string) <-chan error {
	t.Helper()
	if err := enter(ctx, c, name, 0); err != nil {
		t.Fatal(err)
	}
	waited := make(chan error, 1)
	go func() { waited <- enter(ctx, c, name, 0) }()
	awaitQueue(t, c, name, 2)
	return waited
}

// A client that stops waiting leaves no key behind, on the leader and on the other members.
func TestWaiterGoesAway(t *testing.T) {
	m := nt.NewMembers(t, 2)
	m.Start(t)
	nt.Users(t, m.Clients[0], "a")
	for i, address := range m.Clients {
		a := nt.ClientAs(t, "a", address)
		for kind, enter := range queueings {
			name := fmt.Sprint("a/", kind, i)
			ctx, leave := context.WithCancel(nt.Patient(t))
			waited := waitBehind(ctx, t, a, enter, name)
			leave()
			<-waited
			awaitQueue(t, a, name, 1)
		}
	}
}

func TestJSONWaiterGoesAway(t *testing.T) {
	address := nt.ServeNode(t)
	nt.Users(t, address, "a")
	a := nt.ClientAs(t, "a", address)
	token := nt.Must[*clientv3.AuthenticateResponse](t)(a.Authenticate(nt.Patient(t), "a", "a")).Token
	ctx, leave := context.WithCancel(nt.Patient(t))
	waited := waitBehind(ctx, t, a, func(ctx context.Context, _ *clientv3.Client, _ string, _ clientv3.LeaseID) error {
		r, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+address+"/v3/lock/lock", strings.NewReader(`{"name":"YS8x"}`))
		if err != nil {
			return err
		}
		r.Header.Set("Authorization", token)
		resp, err := http.DefaultClient.Do(r)
		if err != nil {
			return err
		}
		return resp.Body.Close()
	}, "a/1")
	leave()
	<-waited
	awaitQueue(t, a, "a/1", 1)
}

// A waiting call fails when its client loses the right to the name. Its key must go, although the client cannot delete it.
func TestWaiterLosesItsRight(t *testing.T) {
	address, ctx := nt.ServeNode(t), nt.Patient(t)
	waiting := map[string]<-chan error{}
	wait := func(user string) {
		for kind, enter := range queueings {
			waiting[user+"/"+kind] = waitBehind(ctx, t, nt.ClientAs(t, user, address), enter, user+"/"+kind)
		}
	}
	wait("")
	nt.Users(t, address, "a", "b")
	wait("a")
	wait("b")
	root := nt.ClientAs(t, "root", address)
	nt.Must[*clientv3.AuthUserRevokeRoleResponse](t)(root.UserRevokeRole(ctx, "a", "a"))
	nt.Must[*clientv3.AuthUserDeleteResponse](t)(root.UserDelete(ctx, "b"))
	for name, waited := range waiting {
		if err := <-waited; err == nil || ctx.Err() != nil {
			t.Fatalf("the wait for %s ended with %v", name, err)
		}
		awaitQueue(t, root, name, 1)
	}
}

// A refused or cancelled call with the holder's lease must not delete the holder's key.
func TestHolderKeepsItsKey(t *testing.T) {
	address, ctx := nt.ServeNode(t), nt.Patient(t)
	nt.Users(t, address, "a", "b")
	a, b := nt.ClientAs(t, "a", address), nt.ClientAs(t, "b", address)
	lease := nt.Must[*clientv3.LeaseGrantResponse](t)(a.Grant(ctx, 600)).ID
	for kind, enter := range queueings {
		name := "a/" + kind
		if err := enter(ctx, a, name, lease); err != nil {
			t.Fatal(err)
		}
		before := nt.Must[*clientv3.GetResponse](t)(a.Get(ctx, name)).Header.Revision
		if err := enter(ctx, b, name, lease); err == nil {
			t.Errorf("b has got %s", name)
		}
		for i := range 100 {
			brief, cancel := context.WithTimeout(ctx, time.Duration(i)*20*time.Microsecond)
			_ = enter(brief, a, name, lease)
			cancel()
		}
		if after := nt.Must[*clientv3.GetResponse](t)(a.Get(ctx, name)).Header.Revision; after != before {
			t.Errorf("%s has changed: revision %d, then %d", name, before, after)
		}
	}
}

// A candidate whose lease has ended must not be told that it leads.
func TestWaiterLosesItsKey(t *testing.T) {
	c, ctx := nt.ClientAs(t, "", nt.ServeNode(t)), nt.Patient(t)
	for name, enter := range queueings {
		first, second := nt.Must[*clientv3.LeaseGrantResponse](t)(c.Grant(ctx, 600)).ID, nt.Must[*clientv3.LeaseGrantResponse](t)(c.Grant(ctx, 600)).ID
		if err := enter(ctx, c, name, first); err != nil {
			t.Fatal(err)
		}
		waited := make(chan error, 1)
		go func() { waited <- enter(ctx, c, name, second) }()
		awaitQueue(t, c, name, 2)
		nt.Must[*clientv3.LeaseRevokeResponse](t)(c.Revoke(ctx, second))
		nt.Must[*clientv3.LeaseRevokeResponse](t)(c.Revoke(ctx, first))
		if err := <-waited; err == nil || !strings.Contains(err.Error(), "session is expired") {
			t.Errorf("the %s without a key ended with %v", name, err)
		}
	}
}

func TestStopWithWaitingUsers(t *testing.T) {
	m, ctx := nt.NewMembers(t, 1), nt.Patient(t)
	_, stops := m.Start(t)
	nt.Users(t, m.Clients[0], "a")
	a := nt.ClientAs(t, "a", m.Clients[0])
	var waiting []<-chan error
	for kind, enter := range queueings {
		waiting = append(waiting, waitBehind(ctx, t, a, enter, "a/"+kind))
	}
	stops[0]()
	nt.Run(t, nt.Must[*nt.Node](t)(m.Open(t, 0, config.ClusterStateNew)))
	for _, waited := range waiting {
		if err := <-waited; !errors.Is(err, rpctypes.ErrGRPCStopped) {
			t.Errorf("the client that waited: %v", err)
		}
	}
	for kind := range queueings {
		awaitQueue(t, nt.ClientAs(t, "a", m.Clients[0]), "a/"+kind, 1)
	}
}

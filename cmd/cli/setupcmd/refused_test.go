package setupcmd

import (
	"crypto/tls"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/operator"
)

func TestRefusedClients(t *testing.T) {
	operator.Demand(t, "clients_refused")
	bubble.Each(t, map[string]func(*testing.T){"no user": certificateWithoutUser, "a tiny limit": tinyLimit})
}

func certificateWithoutUser(t *testing.T) {
	a := newSite(t, "").machine("a").found()
	clients := map[string]*tls.Config{}
	for _, name := range []string{"root", "app", "gone", "idle", "guest"} {
		clients[name] = a.issue(name, t.TempDir())
	}
	auth, ctx := pb.NewAuthClient(a.connect(a.ClientURL, clients["root"])), t.Context()
	must := func(_ any, err error) { assert.OK(t, err) }
	add := func(name string) {
		must(auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: name, Options: &authpb.UserAddOptions{NoPassword: true}}))
	}
	grant := func(name string) {
		must(auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: name, Role: "root"}))
	}
	add("root")
	add("guest")
	grant("root")
	must(auth.AuthEnable(ctx, &pb.AuthEnableRequest{}))
	denied := func(name string) { assert.Fails(t, a.try(clients[name]), "permission denied") }

	denied("guest")
	_, err := pb.NewKVClient(a.connect(a.ClientURL, clients["idle"])).Range(ctx, &pb.RangeRequest{Key: []byte("health")})
	assert.Fails(t, err, "permission denied")
	assert.Equal(t, a.condition(condition.ClientsRefused), "")

	denied("app")
	a.findsOut(condition.ClientsRefused, func() {
		add("app")
		grant("app")
	})
	assert.OK(t, a.try(clients["app"]))

	denied("gone")
	a.follow(condition.ClientsRefused, 0, nil)

	denied("idle")
	contains(t, a.condition(condition.ClientsRefused), "the client idle")
	time.Sleep(15 * time.Minute)
	assert.Equal(t, a.condition(condition.ClientsRefused), "")
}

func tinyLimit(t *testing.T) {
	a := newSite(t, "max-request-bytes: 100\n").machine("a").found()
	app := a.issue("app", t.TempDir())
	write := func(size int) error {
		_, err := pb.NewKVClient(a.connect(a.ClientURL, app)).Put(t.Context(), &pb.PutRequest{Key: []byte("k"), Value: make([]byte, size)})
		return err
	}
	assert.OK(t, write(10))
	assert.Equal(t, a.condition(condition.ClientsRefused), "")
	assert.Fails(t, write(1000), "too large")
	a.follow(condition.ClientsRefused, 0, operator.Hands{remedy.ActionSet: func(step remedy.Step, _ string) {
		a.settings = step.Target + ": " + step.Value
		a.configure()
	}})
	assert.OK(t, write(1000))
	assert.Fails(t, write(1600<<10), "too large")
	assert.Equal(t, a.condition(condition.ClientsRefused), "")
}

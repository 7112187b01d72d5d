package hosted

import (
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/nodetest"
)

func TestProviderReclaims(t *testing.T) {
	t.Parallel()
	t.Run("directory", func(t *testing.T) { testProviderReclaims(t, 1) })
	t.Run("postgres", func(t *testing.T) { testProviderReclaims(t, 2) })
}

func testProviderReclaims(t *testing.T, hosts int) {
	m, ctx := newMishap(t, hosts, "--quota-backend-bytes=4000000", "--bcrypt-cost=4"), t.Context()
	m.create("root") // so that its certificate is that user's
	conn, err := m.Dial(hosts-1, m.CA.Client("root"))
	assert.OK(t, err)
	defer conn.Close()
	auth := pb.NewAuthClient(conn)
	nodetest.Must[*pb.AuthUserAddResponse](t)(auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "root", Password: "the customer's"}))
	nodetest.Must[*pb.AuthUserGrantRoleResponse](t)(auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}))
	nodetest.Must[*pb.AuthEnableResponse](t)(auth.AuthEnable(ctx, new(pb.AuthEnableRequest)))
	m.fill("root")
	m.wantShown("reclaim root --dry-run", "Would disarm")
	if out, err := m.Command(ctx, "reclaim", "root", "--up-to=999999"); err == nil || !strings.Contains(out, "the store is at") {
		t.Errorf("a revision in the future: %s", out)
	}
	t.Log(m.cure("no_space", "root", operating{}))
	m.mustPut(0, "root")
	m.run("suspend root")
	for name, want := range map[string]string{"root": "accepts no clients", "rot": "there is no store"} {
		if out, err := m.Command(ctx, "reclaim", name); err == nil || !strings.Contains(out, want) {
			t.Errorf("store reclaim %s: %s", name, out)
		}
	}
}

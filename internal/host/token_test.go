package host

import (
	"os"
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// The stores have one key for JWTs, and the same users. A token must still be valid in one store only.
func TestTokenIsValidInOneStore(t *testing.T) {
	key := filepath.Join(t.TempDir(), "jwt.key")
	if err := os.WriteFile(key, []byte("a secret for all stores"), 0o600); err != nil {
		t.Fatal(err)
	}
	f, ctx := newFixture(t, "--bcrypt-cost=4", "--auth-token=jwt,sign-method=HS256,priv-key="+key), nt.Patient(t)
	stores, tokens := map[string]pb.AuthClient{}, map[string]string{}
	for _, name := range []string{"red", "blue"} {
		c := pb.NewAuthClient(f.as(f.create(name)))
		nt.Must[*pb.AuthUserAddResponse](t)(c.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "root", Password: name}))
		nt.Must[*pb.AuthUserGrantRoleResponse](t)(c.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}))
		nt.Must[*pb.AuthEnableResponse](t)(c.AuthEnable(ctx, &pb.AuthEnableRequest{}))
		stores[name], tokens[name] = c, nt.Must[*pb.AuthenticateResponse](t)(c.Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: name})).Token
	}
	for from, token := range tokens {
		for to, c := range stores {
			_, err := c.UserList(metadata.AppendToOutgoingContext(ctx, "token", token), &pb.AuthUserListRequest{})
			if from == to && err != nil || from != to && status.Code(err) != codes.Unauthenticated {
				t.Errorf("a token of %s in %s: %v", from, to, err)
			}
		}
	}
}

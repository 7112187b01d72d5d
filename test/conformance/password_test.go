package conformance

import (
	"errors"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// Both servers add a user with an empty password. Only etcd lets anybody log in as that user.
func TestEmptyPassword(t *testing.T) {
	for _, name := range []string{"etcd", *server} {
		want := rpctypes.ErrGRPCAuthFailed
		if name == "etcd" {
			want = nil
		}
		auth, ctx := pb.NewAuthClient(start(t, launch.Binary(t, name), nil).conn), await.Context(t)
		_, added := auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "root"})
		_, granted := auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
		_, enabled := auth.AuthEnable(ctx, &pb.AuthEnableRequest{})
		assert.OK(t, errors.Join(added, granted, enabled))
		// bcrypt repeats a password with a zero byte after it, and reads 72 bytes. So these passwords have the same hash.
		for _, password := range []string{"", "\x00", strings.Repeat("\x00", 72) + "x"} {
			if _, err := auth.Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: password}); !errors.Is(err, want) {
				t.Errorf("%s: a login with %q: got %v, want %v", name, password, err, want)
			}
		}
	}
}

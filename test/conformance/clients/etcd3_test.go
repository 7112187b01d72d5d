package clients

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// TestEtcd3 runs the JavaScript client node/client.js as a user with few permissions.
// "make node" installs the client's dependencies.
func TestEtcd3(t *testing.T) {
	const want = `{"get":"hello","watch":"hello","forbidden":"EtcdPermissionDeniedError","locked":"EtcdLockFailedError","leader":"first"}` + "\n"
	modules, err := filepath.Abs("../../../.build/node/node_modules")
	if err != nil {
		t.Fatal(err)
	}
	each(t, func(t *testing.T, s *server) {
		auth := pb.NewAuthClient(s.grpcConn(t))
		ctx := t.Context()
		do := func(_ any, err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		do(auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "root", Password: "r"}))
		do(auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}))
		do(auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "u", Password: "p"}))
		do(auth.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: "r"}))
		for _, prefix := range []string{"u/", "election/u/"} { // the client keeps elections under a prefix of its own
			perm := &authpb.Permission{PermType: authpb.Permission_READWRITE, Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix))}
			do(auth.RoleGrantPermission(ctx, &pb.AuthRoleGrantPermissionRequest{Name: "r", Perm: perm}))
		}
		do(auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "u", Role: "r"}))
		do(auth.AuthEnable(ctx, &pb.AuthEnableRequest{}))
		node := exec.CommandContext(ctx, "node", "node/client.js", s.plain, "u", "p", "u/")
		node.Env = append(os.Environ(), "NODE_PATH="+modules)
		var failure bytes.Buffer
		node.Stderr = &failure
		if out, err := node.Output(); err != nil || string(out) != want {
			t.Errorf("the client says %s%v\n%s\nwant %s", out, err, &failure, want)
		}
	})
}

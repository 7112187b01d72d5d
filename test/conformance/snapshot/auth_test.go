package snapshot

import (
	"errors"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

// as connects as a user whose password equals the user name.
func (s *server) as(t *testing.T, user string) *clientv3.Client {
	t.Helper()
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{s.Endpoint}, Username: user, Password: user, Logger: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// TestRestoreKeepsAuth checks that authentication stays on after a restore, by etcd or by Keelson.
func TestRestoreKeepsAuth(t *testing.T) {
	tools := map[string]string{"etcd": "etcdutl", "keelson": "keelson"}
	for _, names := range [][2]string{{"keelson", "etcd"}, {"etcd", "keelson"}, {"keelson", "keelson"}} {
		t.Run(names[0]+" to "+names[1], func(t *testing.T) {
			ctx := t.Context()
			from := startBinary(t, names[0], t.TempDir())
			setUp := from.as(t, "")
			var errs []error
			do := func(_ any, err error) { errs = append(errs, err) }
			do(setUp.UserAdd(ctx, "root", "root"))
			do(setUp.UserGrantRole(ctx, "root", "root"))
			do(setUp.UserAdd(ctx, "u", "u"))
			do(setUp.RoleAdd(ctx, "r"))
			do(setUp.RoleGrantPermission(ctx, "r", "a", "c", clientv3.PermissionType(clientv3.PermReadWrite)))
			do(setUp.UserGrantRole(ctx, "u", "r"))
			do(setUp.Put(ctx, "secret", "1"))
			do(setUp.AuthEnable(ctx))
			do(from.as(t, "u").Put(ctx, "a", "1"))
			if err := errors.Join(errs...); err != nil {
				t.Fatal(err)
			}
			path := t.TempDir() + "/db"
			run(t, "etcdctl", "--endpoints", from.Endpoint, "--user", "root:root", "snapshot", "save", path)
			to := startBinary(t, names[1], restoreBy(t, tools[names[1]], path))
			if r, err := to.as(t, "u").Get(ctx, "a"); err != nil || len(r.Kvs) != 1 {
				t.Errorf("get a permitted key: %v, error %v; want one key", r, err)
			}
			if _, err := to.as(t, "u").Get(ctx, "secret"); !errors.Is(err, rpctypes.ErrPermissionDenied) {
				t.Errorf("get a forbidden key: %v, want ErrPermissionDenied", err)
			}
			if _, err := to.as(t, "").Get(ctx, "a"); !errors.Is(err, rpctypes.ErrUserEmpty) {
				t.Errorf("get without a login: %v, want ErrUserEmpty", err)
			}
			if _, err := to.as(t, "root").UserDelete(ctx, "u"); err != nil {
				t.Error(err)
			}
		})
	}
}

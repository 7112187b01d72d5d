package store_test

import (
	"net/http"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

func TestAuthIsLogged(t *testing.T) {
	address, log := serveWithTranscript(t)
	nt.Users(t, address, "a")
	ctx, root, nobody := nt.Patient(t), nt.ClientAs(t, "root", address), nt.ClientAs(t, "", address)
	if _, err := nt.ClientAs(t, "a", address).UserAdd(ctx, "refused", "s3cret"); err == nil {
		t.Fatal("a has added a user")
	}
	_, _ = nobody.Authenticate(ctx, "a", "s3cret")
	_, _ = nobody.Authenticate(ctx, strings.Repeat("x", 100_000), "s3cret")
	_ = nt.ReadWith(t, address, "s3cret")
	r := nt.Must[*http.Request](t)(http.NewRequestWithContext(ctx, http.MethodPost, "http://"+address+"/v3/auth/authenticate", strings.NewReader(`{"name":"web"}`)))
	r.Header.Set("X-Forwarded-For", "forged")
	nt.Must[*http.Response](t)(http.DefaultClient.Do(r)).Body.Close()
	nt.Must[*clientv3.AuthUserChangePasswordResponse](t)(root.UserChangePassword(ctx, "a", "s3cret"))
	nt.Must[*clientv3.AuthRoleRevokePermissionResponse](t)(root.RoleRevokePermission(ctx, "a", "a/", "a0"))
	nt.Must[*clientv3.AuthUserRevokeRoleResponse](t)(root.UserRevokeRole(ctx, "a", "a"))
	nt.Must[*clientv3.AuthRoleDeleteResponse](t)(root.RoleDelete(ctx, "a"))
	nt.Must[*clientv3.AuthUserDeleteResponse](t)(root.UserDelete(ctx, "a"))
	nt.Must[*clientv3.AuthDisableResponse](t)(root.AuthDisable(ctx))
	for _, want := range []string{
		`"added a user" user-name=a`, `"created a role" role-name=a`, `"granted a role to a user" user-name=a added-role-name=a`,
		`"granted/updated a permission to a user" user-name=a permission-name=READWRITE key=a/ range-end=a0`, `"enabled authentication"`,
		`"changed a password of a user" user-name=a by=root`, `"revoked a permission on range" role-name=a key=a/ range-end=a0 by=root`,
		`"revoked a role from a user" user-name=a revoked-role-name=a by=root`, `"deleted a role" role-name=a by=root`,
		`"deleted a user" user-name=a by=root`, `"disabled authentication" by=root`,
		`"invalid authentication was requested" user=a `, `"invalid authentication was requested" user=web `, "x…", `"invalid auth token"`,
	} {
		if found := log.lines(want, "remote=127.0.0.1"); len(found) == 0 {
			t.Errorf("no line has %s and the client's address", want)
		}
	}
	for _, word := range []string{"s3cret", "user-name=refused", strings.Repeat("x", 1000)} {
		if found := log.lines(word); len(found) > 0 {
			t.Errorf("the log has %.200q", found)
		}
	}
}

func TestSlowRequestStats(t *testing.T) {
	address, log := serveWithTranscript(t, "--warning-unary-request-duration=1ns")
	ctx, c := nt.Patient(t), nt.ClientAs(t, "", address)
	nt.Must[*clientv3.PutResponse](t)(c.Put(ctx, "k", "v"))
	nt.Must[*clientv3.GetResponse](t)(c.Get(ctx, "k"))
	nt.Must[*clientv3.DeleteResponse](t)(c.Delete(ctx, "k"))
	nt.Must[*clientv3.AuthUserAddResponse](t)(c.UserAdd(ctx, "a", "a"))
	if len(log.lines("UserAdd", `"request size"=-1`)) != 1 {
		t.Errorf("the log tells the size of a request with a password: %q", log.lines("UserAdd"))
	}
	for method, want := range map[string]string{"Put": `"request count"=1`, "Range": `"response count"=1`, "DeleteRange": `"response count"=1`} {
		if len(log.lines(`WARN msg="request stats"`, `"response type"=/etcdserverpb.KV/`+method, `"time spent"=`, `"request content"="key:`, want)) != 1 {
			t.Errorf("%s is not in %q", method, log.lines("request"))
		}
	}
}

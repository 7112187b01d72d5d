package cli

import (
	"errors"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func lines(text string) []string {
	if text == "" {
		return nil
	}
	return strings.Split(strings.TrimSuffix(text, "\n"), "\n")
}

func TestHistoryAndRewindUsage(t *testing.T) {
	for _, args := range []string{
		"history", "history a b", "history a -w xml", "history a --limit=-1", "history a --diff -w json", "history a --since never", "history a --exclude=",
		"rewind", "rewind --prefix a", "rewind --to 5", "rewind --prefix a --to 5 b", "rewind --prefix= --to 5 --exact", "rewind --prefix a --to 5 --force",
		"rewind --prefix a --to 5m --apply", "rewind --apply --prefix a --to 2h", "rewind --prefix a --to 5 --max-txn-ops 0", "rewind --namespace a --prefix b --exact --to 5",
	} {
		if got := run(t, nil, strings.Fields(args)...); got.code != 2 || !strings.Contains(got.stderr, "--help") {
			t.Errorf("%s: got %+v, want a usage error", args, got)
		}
	}
	for _, args := range []string{"history --help", "rewind -h"} {
		if got := run(t, nil, strings.Fields(args)...); got.code != 0 || !strings.Contains(got.stdout, "--exclude") {
			t.Errorf("%s: got %+v, want the help text", args, got)
		}
	}
	if got := run(t, []string{"ETCDCTL_ENDPOINTS=unix:" + filepath.Join(t.TempDir(), "nobody")}, "history", "a"); got.code != 1 {
		t.Errorf("got %+v, want exit code 1", got)
	}
}

// TestHistoryOfUser checks that a user with partial read access gets a warning. A user without access is refused.
func TestHistoryOfUser(t *testing.T) {
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	conn, _, err := client(t, environ).Connect(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	auth := pb.NewAuthClient(conn)
	const leftOut = "Keys that the user may not read are left out."
	checkWarning := func(user, keys string, want bool) {
		t.Helper()
		got := run(t, environ, "history", keys, "--user", user+":pw")
		if got.code != 0 || strings.Contains(got.stderr, leftOut) != want {
			t.Errorf("user %s: got %+v, want exit code 0, and a warning only for partial access", user, got)
		}
	}
	_, err = auth.RoleAdd(t.Context(), &pb.AuthRoleAddRequest{Name: "root"})
	for _, user := range []string{"root", "ann", "bob"} {
		_, failed := auth.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: user, Password: "pw"})
		err = errors.Join(err, failed)
	}
	_, failed := auth.UserGrantRole(t.Context(), &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	_, added := auth.RoleAdd(t.Context(), &pb.AuthRoleAddRequest{Name: "a"})
	_, granted := auth.RoleGrantPermission(t.Context(), &pb.AuthRoleGrantPermissionRequest{Name: "a", Perm: &authpb.Permission{Key: []byte("/a/"), RangeEnd: []byte("/a0")}})
	_, joined := auth.UserGrantRole(t.Context(), &pb.AuthUserGrantRoleRequest{User: "ann", Role: "a"})
	failed = errors.Join(failed, added, granted, joined)
	checkWarning("ann", "/", false)
	_, enabled := auth.AuthEnable(t.Context(), &pb.AuthEnableRequest{})
	if err := errors.Join(err, failed, enabled); err != nil {
		t.Fatal(err)
	}
	checkWarning("ann", "/", true)
	checkWarning("ann", "/a/", false)
	checkWarning("root", "/", false)
	if got := run(t, environ, "history", "/", "--user", "bob:pw"); got.code != 1 || !strings.Contains(got.stderr, "permission denied") {
		t.Errorf("a user without permissions: %+v", got)
	}
}

package cli

import (
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/cmd/cli/resolve"
)

// TestNoRawRPCErrors checks that no command shows how gRPC wraps an error.
func TestNoRawRPCErrors(t *testing.T) {
	environ := []string{"ETCDCTL_ENDPOINTS=" + serveKeys(t)}
	conn, _, err := client(t, environ).Connect(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	auth := pb.NewAuthClient(conn)
	must(auth.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "root", Password: "pw"}))
	must(auth.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "ann", Password: "pw"}))
	must(auth.UserGrantRole(t.Context(), &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}))
	must(auth.AuthEnable(t.Context(), &pb.AuthEnableRequest{}))
	dir := t.TempDir()
	for args, says := range map[string]string{
		"watch a --user=ann:pw":                                  "keelson: watch: etcdserver: permission denied\n",
		"snapshot save --user=ann:pw " + filepath.Join(dir, "s"): "permission denied",
		"get a --endpoints=unix://" + filepath.Join(dir, "none"): "none: connect: no such file or directory\n",
	} {
		got := run(t, environ, strings.Fields(args)...)
		if got.code != 1 || !strings.Contains(got.stderr, says) || strings.Contains(got.stderr, "desc =") {
			t.Errorf("%s: got %+v, want %q without gRPC's words", args, got, says)
		}
	}
}

func TestInvalidValuesNameTheirForm(t *testing.T) {
	for _, c := range []struct{ environ, args, says string }{
		{"", "get a --limit=ten", "--limit takes a whole number"},
		{"", "get a --keys-only=yes", "--keys-only takes true or false"},
		{"", "backup --backup-keep-for=30", "--backup-keep-for takes a duration such as 90s, 12h or 7d"},
		{"ETCDCTL_DIAL_TIMEOUT=5", "get a", "--dial-timeout takes a duration"},
		{"", "--election-timeout=1s", "--election-timeout takes a whole number that is not negative"},
		{"", "--quota-backend-bytes=1,5GB", "--quota-backend-bytes takes a number of bytes, or a size such as 512MB or 8GiB"},
		{"", "--initial-cluster-state=old", "--initial-cluster-state takes new or existing"},
		{"", "--experimental-initial-corrupt-check=yes", "takes true or false"},
		{"", "--experimental-max-learners=x", "--max-learners takes a whole number"},
		{"", "kine --compact-interval=5", "--compact-interval takes a duration such as 90s, 12h or 7d"},
		{"ETCD_PRE_VOTE=yes", "", "--pre-vote takes true or false"},
	} {
		if got := run(t, []string{c.environ}, strings.Fields(c.args)...); got.code == 0 || !strings.Contains(got.stderr, c.says) {
			t.Errorf("%s %s: got %+v, want %q", c.environ, c.args, got, c.says)
		}
	}
}

func TestSingulars(t *testing.T) {
	if got := run(t, nil, "check", "--data-dir", store(t, put("a", 2))); !strings.Contains(got.stdout, " 1 entry ") || !strings.Contains(got.stdout, " 1 key, 0 leases") {
		t.Errorf("check: got %+v", got)
	}
	one := store(t, put("a", 2))
	for args, says := range map[string]string{
		"--to=snapshot:" + filepath.Join(t.TempDir(), "s"): "1 key, 1 change (",
		"--check --to=" + one:                              "1 key is equal; 0 have changed",
	} {
		if got := run(t, nil, append(strings.Fields("migrate "+args), "--from", one)...); !strings.Contains(got.stdout, says) || regexp.MustCompile(`\b1 \w+s\b`).MatchString(got.stdout) {
			t.Errorf("migrate %s: got %+v, want %q and no plural after 1", args, got, says)
		}
	}
	s := &rewindServer{}
	s.keys = append(s.keys, changedKey("/a", 0))
	if got := run(t, nil, "rewind", "--prefix=/a", "--to=309", "--apply", s.serve(t)); !strings.Contains(got.stdout, "done for 1 key in 1 transaction") {
		t.Errorf("rewind: got %+v", got)
	}
}

func TestPasswordFileWithByteOrderMark(t *testing.T) {
	if got, err := resolve.WithPassword("ann", tempFile(t, []byte("\ufeffpw\r\n")), ""); err != nil || got != "ann:pw" {
		t.Errorf("got %q and error %v, want ann:pw", got, err)
	}
}

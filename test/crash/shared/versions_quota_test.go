//go:build released

package shared

import (
	"os/exec"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// TestVersionsQuotasOnPostgres sets the first quota during an upgrade, starts an old server, and takes the store back.
// An early version holds the quota up, and does not start afterwards. A later one enforces the quota beside this version,
// but f08451f0 treats a quota for an exact key as an early version treats any.
func TestVersionsQuotasOnPostgres(t *testing.T) {
	t.Parallel()
	v := &versions{t: t, deployment: &deployment{database: pg.Run(t, pg.Options{})}}
	datastore := "--datastore=" + v.database.URL(database)
	keelson := func(want string, args ...string) {
		t.Helper()
		if out, err := exec.CommandContext(t.Context(), launch.Binary(t, "keelson"), args...).CombinedOutput(); !strings.Contains(string(out), want) {
			t.Fatalf("keelson %v: got %v and %q, want %q", args, err, out, want)
		}
	}
	old := v.start(*released)
	current := v.start(launch.Binary(t, "keelson"))
	v.write(current)
	endpoint := "--endpoints=" + current.Endpoint
	if early() {
		keelson("older version", "quota", "set", "k", "--keys=1", endpoint)
		v.ok(old.Stop())
		keelson("set the quota", "quota", "set", "k", "--keys=1", endpoint)
	} else {
		keelson("set the quota", "quota", "set", "k", "--keys=1", "--endpoints="+old.Endpoint)
		want := "older version"
		if recent() {
			want = "set the quota"
		}
		keelson(want, "quota", "set", "k", "--exact", "--bytes=1", endpoint)
	}
	keelson("set the quota", "quota", "set", "gone", "--keys=1", endpoint)
	keelson("removed", "quota", "remove", "gone", endpoint)
	if err := v.put(current, "k"); err == nil {
		t.Error("a put has passed the quota")
	}
	if !early() {
		for _, p := range []*launch.Server{old, v.start(*released)} {
			if err := v.put(p, "k"); status.Code(err) != codes.ResourceExhausted {
				t.Errorf("an old server answers a put beyond the quota with %v", err)
			}
			v.ok(p.Stop())
		}
		keelson("set the quota", "quota", "set", "k", "--exact", "--bytes=1", endpoint)
		keelson("removed", "quota", "remove", "k", endpoint)
	}
	late, err := launch.Start(t.Context(), launch.Options{Binary: *released, Dir: t.TempDir(), Name: "late", Flags: []string{datastore}})
	if err == nil {
		v.ok(late.Stop())
	}
	if (err == nil) != recent() {
		t.Fatalf("a released server must start if and only if it knows the store's quota: got %v", err)
	}
	v.ok(current.Stop())
	keelson("drops 1 quota", "downgrade", datastore)
	v.write(v.start(*released))
}

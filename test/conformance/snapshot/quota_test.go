package snapshot

import (
	"strings"
	"testing"
)

// TestQuotasInSnapshot checks that etcd restores and serves a snapshot with quotas, and computes the same hash.
func TestQuotasInSnapshot(t *testing.T) {
	from := startBinary(t, "keelson", t.TempDir())
	from.txn(put("/q/a", []byte("1"), 0))
	run(t, "keelson", "quota", "set", "/q/", "--keys=1", "--endpoints", from.Endpoint)
	from.txn(put("/other", []byte("1"), 0))
	path := from.save()
	sameTools(t, path)
	to := start(t, restore(t, path))
	if got, want := to.hash(0), from.hash(0); got != want {
		t.Errorf("etcd's hash is %s, Keelson's %s", got, want)
	}
	to.txn(put("/q/b", []byte("1"), 0))
	back := startBinary(t, "keelson", restoreBy(t, "keelson", to.save()))
	if list := run(t, "keelson", "quota", "list", "--endpoints", back.Endpoint); !strings.Contains(string(list), "200 %") {
		t.Errorf("the quotas after the way through etcd:\n%s", list)
	}
}

package cli

import (
	"errors"
	"testing"

	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// A member that lagged has a consistent database, so nothing in the file shows the missing writes.
func TestRestoresRefuseTheDatabaseOfOneMember(t *testing.T) {
	slow.Test(t)
	snapshotOf := func(members ...etcdfile.Member) string {
		path := newPath(t)
		w := nt.Must[*etcdfile.Writer](t)(etcdfile.Create(path))
		assert.OK(t, errors.Join(w.Finish(&etcdfile.Meta{Compact: -1, Members: members}), w.Close(), etcdfile.AppendHash(path)))
		return path
	}
	initFrom := func(code int, says, from string) {
		t.Helper()
		runLine(t, code, says, "init --dir %s --address %s --skip-hash-check --from %s", newPath(t), nt.FreeURL(t)[len("http://"):], from)
	}
	snapshot := snapshotOf(etcdfile.Member{ID: 1}, etcdfile.Member{ID: 2}, etcdfile.Member{ID: 3})
	database := withoutHash(t, snapshot)
	initFrom(1, "one of 3 members", database)
	initFrom(0, "", database+" --yes")
	initFrom(0, "", snapshot)
	initFrom(0, "", withoutHash(t, snapshotOf(etcdfile.Member{ID: 1})))

	h := startHost(t)
	h.create("red")
	for code, yes := range []string{"--yes", ""} {
		says := []string{"Restored", "one of 3 members"}[code]
		runLine(t, code, says, "restore --skip-hash-check --from %s --data-dir %s %s", database, newPath(t), yes)
		h.want(code, says, "store restore red --skip-hash-check --from %s %s", database, yes)
	}
	installed := newPath(t)
	runLine(t, 0, "", "init --dir %s --address %s", installed, nt.FreeURL(t)[len("http://"):])
	runLine(t, 0, "one of 3 members", "restore --dir %s --dry-run --skip-hash-check --from %s", installed, database)
	runLine(t, 0, "", "snapshot restore %s --skip-hash-check --data-dir %s", database, newPath(t))
}

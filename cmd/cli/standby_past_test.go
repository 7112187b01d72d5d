package cli

import (
	"context"
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// The commands for the past and for stopped stores work on a standby's copy, and on none of its half copies.
func TestPastOfStandby(t *testing.T) {
	source, _ := serveWith(t, "")
	runLine(t, 0, "", "put a 1 --endpoints=%s", source)
	place, member := t.TempDir(), nt.NewMembers(t, 1)
	following := "--standby-of=" + source
	start := func(m nt.Members, flags ...string) (*nt.Node, func() error) {
		s := nt.Begin(t, nt.Must[config.Options](t)(m.Options(0, config.ClusterStateNew, flags...)))
		return s.Ready(t), s.Stop
	}
	backedUp := []string{"--backup-to=" + place, "--backup-continuous=10ms"}
	_, stop := start(member, append(backedUp, following)...)
	runLine(t, 0, "", "put b 1 --endpoints=%s", member.Clients[0])
	nt.AwaitBackup(t, place, 3)

	runLine(t, 0, "created  b", "history b --endpoints=%s", member.Clients[0])
	runLine(t, 0, "2 keys", "top --endpoints=%s", member.Clients[0])
	runLine(t, 1, "compact the source instead", "reclaim --up-to=3 --endpoints=%s", member.Clients[0])
	assert.OK(t, stop())

	// A restored copy is a store of its own.
	restored := nt.NewMembers(t, 1)
	runLine(t, 0, "", "restore --from=%s --data-dir=%s", place, restored.Dir[0])
	if n, _ := start(restored); n.Data.Index().Standby() != (mvcc.Standby{}) || n.Data.Index().Keys() != 2 {
		t.Errorf("the restored store has %d keys, and the record %+v", n.Data.Index().Keys(), n.Data.Index().Standby())
	}

	// The standby crashes in a second copy.
	for i := range 3 {
		runLine(t, 0, "", "put a %d --endpoints=%s", i+2, source)
	}
	nt.Must[*pb.CompactionResponse](t)(pb.NewKVClient(nt.PlainConn(t, strings.TrimPrefix(source, "http://"))).Compact(t.Context(), &pb.CompactionRequest{Revision: 6}))
	standby, stop := start(member, backedUp...)
	record := standby.Data.Index().Standby()
	copying := record
	copying.Phase, copying.Whole = mvcc.Copying, 3
	nt.Must[any](t)(standby.Data.Do(t.Context(), &mvcc.Mirror{Expect: record, Next: &copying}, 0))
	half := mvcc.Event{Key: "0half", Version: mvcc.Version{Main: 5, Create: 4, Count: 2}}
	nt.Must[any](t)(standby.Data.Do(t.Context(), &mvcc.Mirror{Expect: copying, Changes: []mvcc.Event{half}}, 0))
	nt.AwaitBackup(t, place, 5)
	assert.OK(t, stop())
	runLine(t, 0, "sound", "check --data-dir=%s", member.Dir[0])
	runLine(t, 1, "its last whole copy is at revision 3", "restore --from=%s --data-dir=%s", place, newPath(t))
	runLine(t, 1, "its last whole copy is at revision 3", "at 5 --from=%s", place)
	runLine(t, 0, "2 keys", "restore --from=%s --to=3 --data-dir=%s", place, newPath(t))

	// An owner keeps its record through a restore, so it still starts with the flag.
	standby, stop = start(member, backedUp...)
	owner := nt.Must[*standbypb.CutoverResponse](t)(standbypb.NewStandbyClient(standby.Client(t)).Cutover(t.Context(), &standbypb.CutoverRequest{AcceptLoss: true}))
	runLine(t, 0, "", "put c 1 --endpoints=%s", member.Clients[0])
	nt.AwaitBackup(t, place, owner.Revision+1)
	snapshot := newPath(t) + ".db"
	runLine(t, 0, "", "snapshot save %s --endpoints=%s", snapshot, member.Clients[0])
	assert.OK(t, stop())
	runLine(t, 0, "", "backup verify --from=%s", place)
	runLine(t, 0, "sound", "check --data-dir=%s", member.Dir[0])
	for _, from := range []string{place, snapshot} {
		restored = nt.NewMembers(t, 1)
		runLine(t, 0, "3 keys", "restore --from=%s --data-dir=%s", from, restored.Dir[0])
		start(restored, following)
	}
	await.Success(t, "the fence", func(context.Context) error {
		if o := run(t, nil, "put", "a", "late", "--endpoints="+source); o.code == 0 {
			return fmt.Errorf("the source takes writes")
		}
		return nil
	})
}

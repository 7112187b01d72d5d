package equals_test

import (
	"fmt"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func ownID(t *testing.T, c *clientv3.Client) uint64 {
	t.Helper()
	return nt.Must[*clientv3.GetResponse](t)(c.Get(await.Context(t), "k")).Header.MemberId
}

// Running servers have different IDs, even with the same host name and flags.
func TestTwinsOnPostgres(t *testing.T) {
	t.Parallel()
	db := pg.Run(t, pg.Options{})
	var nodes []*nt.Node
	ids := map[uint64]bool{}
	for range 3 {
		n, c := nt.StartEqual(t, db.URL("postgres"))
		nodes, ids[ownID(t, c)] = append(nodes, n), true
	}
	assert.Equal(t, len(ids), 3)
	members := nodes[2].Group.Members()
	assert.Equal(t, len(members), 3)
	for _, m := range members {
		assert.Equal(t, ids[m.ID], true)
	}

	// The first server is away for long, and a fourth takes its ID. The first must not take the ID back.
	first := nodes[0].Group.(*equals.Group)
	nt.Must[string](t)(db.Query(await.Context(t), fmt.Sprintf("UPDATE keelson.servers SET instance = gen_random_uuid(), info = '', seen = now() + interval '1 hour' WHERE id = %d", int64(members[0].ID))))
	assert.OK(t, first.UpdateMember(await.Context(t), []string{"http://127.0.0.1:2"}))
	assert.Equal(t, len(first.Roster().Servers()), 4)
	assert.Equal(t, ids[first.Roster().Self().ID], false)
}

// A server that restarts on the same socket keeps its ID, although its predecessor could not leave the list.
func TestKilledServerKeepsID(t *testing.T) {
	t.Parallel()
	db, listen := pg.Run(t, pg.Options{}), "--listen-client-urls="+nt.FreeURL(t)
	var before uint64
	t.Run("killed", func(t *testing.T) {
		_, c := nt.StartEqual(t, db.URL("postgres"), listen)
		before = ownID(t, c)
		nt.Must[string](t)(db.Query(await.Context(t), "CREATE RULE stay AS ON DELETE TO keelson.servers DO INSTEAD NOTHING"))
	})
	n, c := nt.StartEqual(t, db.URL("postgres"), listen)
	assert.Equal(t, ownID(t, c), before)
	assert.Equal(t, len(n.Group.Members()), 1)
}

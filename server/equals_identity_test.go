package server

import (
	"fmt"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	kt "github.com/keelson-io/keelson/test/kinetest"
	"github.com/keelson-io/keelson/test/pg"
)

func ownID(t *testing.T, c *clientv3.Client) uint64 {
	t.Helper()
	return must[*clientv3.GetResponse](t)(c.Get(kt.Context(t), "k")).Header.MemberId
}

// Running servers have different IDs, even with the same host name and flags.
func TestTwinsOnPostgres(t *testing.T) {
	t.Parallel()
	db := pg.Run(t, pg.Options{})
	var nodes []*Node
	ids := map[uint64]bool{}
	for range 3 {
		n, c := startEqual(t, db.URL("postgres"))
		nodes, ids[ownID(t, c)] = append(nodes, n), true
	}
	kt.Equal(t, len(ids), 3)
	members := nodes[2].group.Members()
	kt.Equal(t, len(members), 3)
	for _, m := range members {
		kt.Equal(t, ids[m.ID], true)
	}

	// The first server is away for long, and a fourth takes its ID. The first must not take the ID back.
	first := nodes[0].group.(*equals)
	must[string](t)(db.Query(kt.Context(t), fmt.Sprintf("UPDATE keelson.servers SET instance = gen_random_uuid(), info = '', seen = now() + interval '1 hour' WHERE id = %d", int64(members[0].ID))))
	kt.OK(t, first.updateMember(kt.Context(t), []string{"http://127.0.0.1:2"}))
	kt.Equal(t, len(first.roster.Servers()), 4)
	kt.Equal(t, ids[first.roster.Self().ID], false)
}

// A server that restarts on the same socket keeps its ID, although its predecessor could not leave the list.
func TestKilledServerKeepsID(t *testing.T) {
	t.Parallel()
	db, listen := pg.Run(t, pg.Options{}), "--listen-client-urls="+freeURL(t)
	var before uint64
	t.Run("killed", func(t *testing.T) {
		_, c := startEqual(t, db.URL("postgres"), listen)
		before = ownID(t, c)
		must[string](t)(db.Query(kt.Context(t), "CREATE RULE stay AS ON DELETE TO keelson.servers DO INSTEAD NOTHING"))
	})
	n, c := startEqual(t, db.URL("postgres"), listen)
	kt.Equal(t, ownID(t, c), before)
	kt.Equal(t, len(n.group.Members()), 1)
}

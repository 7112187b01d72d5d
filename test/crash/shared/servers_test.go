package shared

import (
	"fmt"
	"testing"

	"github.com/keelson-io/keelson/test/launch"
	"github.com/keelson-io/keelson/test/pg"
)

// database is the name of the default database in every Postgres server.
const database = "postgres"

// deployment is a set of servers that share one store.
type deployment struct {
	servers []*launch.Server
	// database and proxies are nil without Postgres. Each server has its own proxy.
	database *pg.Server
	proxies  []*pg.Proxy
}

// alone starts a single server with local storage.
func alone(t *testing.T, name string) *deployment {
	t.Helper()
	return &deployment{servers: []*launch.Server{launch.Run(t, launch.Options{Binary: name})}}
}

// cluster starts an etcd cluster.
func cluster(t *testing.T, members int) *deployment {
	t.Helper()
	return &deployment{servers: launch.RunCluster(t, members, launch.Options{Binary: "etcd"})}
}

// onPostgres starts Keelson servers that share one database.
func onPostgres(t *testing.T, servers int) *deployment {
	t.Helper()
	d := &deployment{database: pg.Run(t, pg.Options{Durable: true})}
	for i := range servers {
		proxy, err := pg.StartProxy(d.database)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = proxy.Close() })
		p := launch.Run(t, launch.Options{Name: fmt.Sprintf("s%d", i), Flags: []string{"--datastore=" + proxy.URL(database)}})
		d.proxies, d.servers = append(d.proxies, proxy), append(d.servers, p)
	}
	return d
}

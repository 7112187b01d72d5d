package shared

import (
	"fmt"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/pg"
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
	d.startServers(t, servers, d.database, 0)
	return d
}

// startServers starts Keelson servers. Each reaches the target through a proxy that delays both directions.
func (d *deployment) startServers(t *testing.T, servers int, target pg.Target, delay time.Duration) {
	t.Helper()
	for i := range servers {
		proxy, err := pg.StartProxy(target)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = proxy.Close() })
		proxy.Delay(delay)
		p := launch.Run(t, launch.Options{Name: fmt.Sprintf("s%d", i), Flags: []string{"--datastore=" + proxy.URL(database)}})
		d.proxies, d.servers = append(d.proxies, proxy), append(d.servers, p)
	}
}

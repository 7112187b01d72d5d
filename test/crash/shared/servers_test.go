package shared

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/conformance/launch"
	"github.com/keelson-io/keelson/test/pg"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"
)

var binDir = flag.String("bin", "../../../.build/bin", "directory of the servers' binaries")

// database is the name of the default database in every Postgres server.
const database = "postgres"

// deployment is a set of servers that share one store.
type deployment struct {
	servers []*launch.Process
	// database and proxies are nil without Postgres. Each server has its own proxy.
	database *pg.Server
	proxies  []*pg.Proxy
}

func binary(t *testing.T, name string) string {
	t.Helper()
	path, err := filepath.Abs(filepath.Join(*binDir, name))
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(path); err != nil {
		t.Fatalf("%v: make build builds keelson, make peers builds etcd", err)
	}
	return path
}

func (d *deployment) killOnCleanup(t *testing.T) *deployment {
	t.Cleanup(func() {
		for i, p := range d.servers {
			if err := p.Kill(); err != nil {
				t.Error(err)
			}
			if t.Failed() {
				t.Logf("the end of server %d's log:\n%s", i, p.LogTail())
			}
		}
	})
	return d
}

// alone starts a single server with local storage.
func alone(t *testing.T, name string) *deployment {
	t.Helper()
	p, err := launch.Start(t.Context(), launch.Options{Binary: binary(t, name), Dir: t.TempDir()})
	if err != nil {
		t.Fatal(err)
	}
	return (&deployment{servers: []*launch.Process{p}}).killOnCleanup(t)
}

// cluster starts an etcd cluster.
func cluster(t *testing.T, members int) *deployment {
	t.Helper()
	var all []launch.Options
	for i := range members {
		all = append(all, launch.Options{Binary: binary(t, "etcd"), Dir: t.TempDir(), Name: fmt.Sprintf("m%d", i)})
	}
	servers, err := launch.StartCluster(t.Context(), all)
	if err != nil {
		t.Fatal(err)
	}
	return (&deployment{servers: servers}).killOnCleanup(t)
}

// onPostgres starts Keelson servers that share one database.
func onPostgres(t *testing.T, servers int) *deployment {
	t.Helper()
	// Create the directories first. Cleanups run in reverse order, so the directories are removed after the servers have stopped.
	var dirs []string
	for range servers {
		dirs = append(dirs, t.TempDir())
	}
	d := (&deployment{database: pg.Run(t, pg.Options{Durable: true})}).killOnCleanup(t)
	for i, dir := range dirs {
		proxy, err := pg.StartProxy(d.database)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = proxy.Close() })
		p, err := launch.Start(t.Context(), launch.Options{
			Binary: binary(t, "keelson"), Dir: dir, Name: fmt.Sprintf("s%d", i), Flags: []string{"--datastore=" + proxy.URL(database)},
		})
		if err != nil {
			t.Fatal(err)
		}
		d.proxies, d.servers = append(d.proxies, proxy), append(d.servers, p)
	}
	return d
}

// dial returns a connection that reconnects automatically. Requests fail at once while it is disconnected.
func dial(t *testing.T, p *launch.Process) *grpc.ClientConn {
	t.Helper()
	connect := grpc.ConnectParams{Backoff: backoff.Config{BaseDelay: 20 * time.Millisecond, Multiplier: 1.5, MaxDelay: 200 * time.Millisecond}, MinConnectTimeout: time.Second}
	conn, err := grpc.NewClient(p.Endpoint(), grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithConnectParams(connect))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

package conformance

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

var datastore = flag.String("datastore", "sqlite", "where the server under test keeps its data: sqlite, memory, or postgres for a real PostgreSQL that the tests start")

// database is the PostgreSQL instance that all Keelson servers share. Each Keelson server uses its own datastore name.
var database struct {
	sync.Mutex
	*pg.Server
	names atomic.Int64
}

// fromRevisionOne is the name under which this program is a server in memory that begins at revision 1, as the scripts expect.
const fromRevisionOne = "keelson"

// serverBinary returns the program that serves in place of the given one.
func serverBinary(tb testing.TB, path string) string {
	tb.Helper()
	if *datastore != "memory" || filepath.Base(path) != "keelson" {
		return path
	}
	self, err := os.Executable()
	assert.OK(tb, err)
	link := filepath.Join(tb.TempDir(), fromRevisionOne)
	assert.OK(tb, os.Symlink(self, link))
	return link
}

func serveFromRevisionOne() error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	opts, _, err := config.Load(config.Input{Args: os.Args[1:]})
	if err != nil {
		return err
	}
	opts.FromRevisionOne = true
	n, err := nodetest.Open(ctx, opts, slog.Default())
	if err != nil {
		return err
	}
	return errors.Join(n.Run(ctx), n.Close())
}

func TestMain(m *testing.M) {
	if filepath.Base(os.Args[0]) == fromRevisionOne {
		if err := serveFromRevisionOne(); err != nil {
			log.Fatal(err)
		}
		return
	}
	code := m.Run()
	if database.Server != nil {
		if err := database.Close(); err != nil {
			fmt.Fprintln(os.Stderr, err)
			code = 1
		}
	}
	os.Exit(code)
}

// datastoreFlags returns the flags that give a new server an empty store.
func datastoreFlags(tb testing.TB, path string) []string {
	tb.Helper()
	if *datastore == "sqlite" || filepath.Base(path) != "keelson" {
		return nil
	}
	if *datastore == "memory" {
		return []string{"--datastore=memory:"}
	}
	if *datastore != "postgres" {
		tb.Fatalf("-datastore=%s must be sqlite, memory or postgres", *datastore)
	}
	database.Lock()
	defer database.Unlock()
	if database.Server == nil {
		s, err := pg.Start(context.Background(), pg.Options{})
		if err != nil {
			tb.Fatal(err)
		}
		database.Server = s
	}
	return []string{"--datastore=" + database.URL("postgres"), fmt.Sprintf("--datastore-name=test_%d", database.names.Add(1))}
}

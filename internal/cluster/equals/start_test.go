package equals_test

import (
	"context"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/etcdtest"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// A starting server waits for an unavailable database, for longer than a request does. It does not wait after a mistake in the URL.
func TestStartWaitsForDatabase(t *testing.T) {
	t.Parallel()
	db := pg.Run(t, pg.Options{})
	for _, c := range []struct {
		code, message string
		waits         bool
	}{
		{"XX000", "Max client connections reached", true},
		{"08P01", "server login has been failing, try again later", true},
		{"53300", "too many clients already", true},
		{"08P01", "SASL authentication failed", false},
	} {
		pooler := pg.RunRefuser(t, db, c.code, c.message)
		log, opened := openInBackground(t, pooler.URL("postgres"))
		if !c.waits {
			assert.Fails(t, <-opened, c.message)
			assert.Equal(t, log.Has("waiting for the database") == nil, false)
			continue
		}
		awaitWaiting(t, log, opened)
		pooler.Admit()
		assert.OK(t, <-opened)
	}
}

// The server also waits behind a real pgbouncer whose database is down.
func TestStartWaitsBehindBouncer(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	db, ctx := pg.Run(t, pg.Options{}), await.Context(t)
	assert.OK(t, db.Stop(ctx))
	settings := map[string]string{"server_login_retry": "1", "client_login_timeout": "1", "query_wait_timeout": "1"}
	bouncer := nt.Must[*pg.Bouncer](t)(pg.StartBouncer(ctx, db, pg.BouncerOptions{Settings: settings}))
	defer bouncer.Close()
	log, opened := openInBackground(t, bouncer.URL("postgres"))
	awaitWaiting(t, log, opened)
	assert.OK(t, db.Restart(ctx))
	assert.OK(t, <-opened)
}

// openInBackground opens and closes a server whose driver has no patience of its own. The channel gets the result.
func openInBackground(t *testing.T, url string) (*testlog.Log, <-chan error) {
	log, opened, ctx, opts := new(testlog.Log), make(chan error, 1), await.Context(t), nt.EqualOptions(t, url)
	go func() {
		n, err := server.Open(ctx, opts, server.Environment{Logger: log.Logger(), Database: postgres.Options{Patience: time.Millisecond}})
		if err == nil {
			err = n.Close()
		}
		opened <- err
	}()
	return log, opened
}

func awaitWaiting(t *testing.T, log *testlog.Log, opened <-chan error) {
	t.Helper()
	await.Success(t, "the server to say that it waits", func(context.Context) error {
		if len(opened) > 0 {
			t.Fatalf("the server did not wait: %v", <-opened)
		}
		return log.Has("waiting for the database")
	})
}

// On a read-only database a server refuses writes and serves reads. So does a server that starts meanwhile.
func TestReadOnlyDatabase(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	db, ctx := pg.Run(t, pg.Options{}), await.Context(t)
	set := func(value string) { assert.OK(t, db.Set(ctx, "default_transaction_read_only", value)) }
	n, first := nt.StartEqual(t, db.URL("postgres"))
	etcdtest.Create(t, first, "k", "v")
	set("on")
	_, err := first.Put(ctx, "k", "refused")
	assert.Fails(t, err, "unhealthy")
	_, second := nt.StartEqual(t, db.URL("postgres"), "--name=second")
	assert.Equal(t, etcdtest.Get(t, first, "k"), "v")
	assert.Equal(t, etcdtest.Get(t, second, "k"), "v")
	assert.OK(t, n.Store().LinearizableRead(ctx)) // or all pods would leave their Service
	set("off")
	etcdtest.Create(t, second, "later", "v")
}

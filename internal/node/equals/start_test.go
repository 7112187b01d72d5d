package equals_test

import (
	"context"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/node/process"
	"github.com/keelson-io/keelson/test/await"
	kt "github.com/keelson-io/keelson/test/kinetest"
	nt "github.com/keelson-io/keelson/test/nodetest"
	"github.com/keelson-io/keelson/test/pg"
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
			kt.Fails(t, <-opened, c.message)
			kt.Equal(t, log.Has("waiting for the database") == nil, false)
			continue
		}
		awaitWaiting(t, log, opened)
		pooler.Admit()
		kt.OK(t, <-opened)
	}
}

// The server also waits behind a real pgbouncer whose database is down.
func TestStartWaitsBehindBouncer(t *testing.T) {
	t.Parallel()
	db, ctx := pg.Run(t, pg.Options{}), kt.Context(t)
	kt.OK(t, db.Stop(ctx))
	settings := map[string]string{"server_login_retry": "1", "client_login_timeout": "1", "query_wait_timeout": "1"}
	bouncer := nt.Must[*pg.Bouncer](t)(pg.StartBouncer(ctx, db, pg.BouncerOptions{Settings: settings}))
	defer bouncer.Close()
	log, opened := openInBackground(t, bouncer.URL("postgres"))
	awaitWaiting(t, log, opened)
	kt.OK(t, db.Restart(ctx))
	kt.OK(t, <-opened)
}

// openInBackground opens and closes a server whose driver has no patience of its own. The channel gets the result.
func openInBackground(t *testing.T, url string) (*kt.Log, <-chan error) {
	log, opened, ctx, opts := new(kt.Log), make(chan error, 1), kt.Context(t), nt.EqualOptions(t, url)
	go func() {
		n, err := process.Open(ctx, opts, process.Host{Logger: log.Logger(), Postgres: postgres.Options{Patience: time.Millisecond}})
		if err == nil {
			err = n.Close()
		}
		opened <- err
	}()
	return log, opened
}

func awaitWaiting(t *testing.T, log *kt.Log, opened <-chan error) {
	t.Helper()
	await.Success(t, "the server to say that it waits", func(context.Context) error {
		if len(opened) > 0 {
			t.Fatalf("the server did not wait: %v", <-opened)
		}
		return log.Has("waiting for the database")
	})
}

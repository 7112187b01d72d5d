package server

import (
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers/postgres"
	kt "github.com/keelson-io/keelson/test/kinetest"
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
		pooler, log, opened := pg.RunRefuser(t, db, c.code, c.message), new(kt.Log), make(chan error, 1)
		ctx, opts := kt.Context(t), equalOptions(t, pooler.URL("postgres"))
		go func() {
			n, err := OpenIn(ctx, opts, Host{Logger: log.Logger(), Postgres: postgres.Options{Patience: time.Millisecond}})
			if err == nil {
				err = n.Close()
			}
			opened <- err
		}()
		if !c.waits {
			kt.Fails(t, <-opened, c.message)
			kt.OK(t, ctx.Err())
			continue
		}
		kt.Await(t, func() error {
			if len(opened) > 0 {
				t.Fatalf("%s: the server did not wait: %v", c.code, <-opened)
			}
			return log.Has("waiting for the database")
		})
		pooler.Admit()
		kt.OK(t, <-opened)
	}
}

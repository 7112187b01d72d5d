package takeover

import (
	"context"
	"testing"

	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/ports"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// Like kine, the takeover waits while a pooler refuses it.
func TestWaitsForPooler(t *testing.T) {
	slow.Test(t)
	db := pg.Run(t, pg.Options{})
	for _, code := range []string{"XX000", "08P01", "53300"} {
		pooler, log, done := pg.RunRefuser(t, db, code, "not now"), new(testlog.Log), make(chan error, 1)
		ctx := await.Context(t)
		go func() {
			_, err := Run(ctx, Options{Postgres: postgres.Options{URL: pooler.URL("postgres")}, Logger: log.Logger()})
			done <- err
		}()
		await.Success(t, "the takeover to say that it waits", func(context.Context) error {
			if len(done) > 0 {
				t.Fatalf("%s: the takeover did not wait: %v", code, <-done)
			}
			return log.Has("waiting for the database")
		})
		pooler.Admit()
		assert.OK(t, <-done)
	}
}

// While the takeover waits for a database that is down, its log has the address and the reason.
func TestSaysWhyItWaits(t *testing.T) {
	ctx, cancel := context.WithCancel(await.Context(t))
	address, log, done := ports.Address(t), new(testlog.Log), make(chan error)
	go func() {
		_, err := Run(ctx, Options{Postgres: postgres.Options{URL: "postgres://u:secret@" + address + "/d"}, Logger: log.Logger()})
		done <- err
	}()
	await.Success(t, "the takeover to say that it waits", func(context.Context) error { return log.Has("waiting for the database") })
	cancel()
	assert.Fails(t, <-done, address)
	assert.OK(t, log.Has(address), log.Has("connection refused"))
	assert.Equal(t, log.Has("secret") == nil, false)
}

package kinetable_test

import (
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// A takeover must not read kine's table on a standby, which may lack kine's last writes or the block.
func TestTakeoverProvesThePrimary(t *testing.T) {
	t.Parallel()
	ctx, primary := t.Context(), pg.Run(t, pg.Options{})
	url := primary.URL("postgres")
	kinetest.Database{URL: url}.Fill(t, 3)
	balancer := pg.NewBalancer(t, primary)
	config, err := pgconn.ParseConfig(url)
	assert.OK(t, err)
	config.DialFunc = balancer.Dial
	table, err := kinetable.Connect(ctx, url, config)
	assert.OK(t, err)
	defer table.Close()
	assert.OK(t, table.Block(ctx))

	balancer.Divert("to_regclass")
	_, err = table.Status(ctx)
	assert.Fails(t, err, "during recovery")
	balancer.Divert("MAX(id)")
	assert.Fails(t, table.All(ctx, func(*kinetable.Change) error { return nil }), "during recovery")

	standbyURL := balancer.Standby.URL("postgres")
	config, err = pgconn.ParseConfig(standbyURL)
	assert.OK(t, err)
	_, err = kinetable.Connect(ctx, standbyURL, config)
	assert.Fails(t, err, "standby")

	// A migration only reads, and may do that on a standby.
	source, err := kinetable.Open(ctx, kinetable.Postgres, standbyURL)
	assert.OK(t, err)
	defer source.Close()
	assert.OK(t, source.All(ctx, func(*kinetable.Change) error { return nil }))
}

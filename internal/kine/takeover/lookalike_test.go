package takeover

import (
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

func TestLookAlikeIsOnlyReleased(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	d := takenOver(t, kinetest.Database{URL: pg.Run(t, pg.Options{}).URL("postgres")})
	d.Query(t, "ALTER FUNCTION pg_catalog.version RENAME TO hidden_version")
	d.Query(t, "CREATE FUNCTION pg_catalog.version() RETURNS text LANGUAGE sql AS $$SELECT 'PostgreSQL 15.2-YB-2.25.1.0-b0'$$")
	_, err := Run(await.Context(t), options(d))
	assert.Fails(t, err, "YugabyteDB")
	_, err = Release(await.Context(t), options(d))
	assert.OK(t, err)
}

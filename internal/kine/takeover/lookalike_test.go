package takeover

import (
	"testing"

	kt "github.com/keelson-io/keelson/test/kinetest"
	"github.com/keelson-io/keelson/test/pg"
)

func TestLookAlikeIsOnlyReleased(t *testing.T) {
	t.Parallel()
	d := takenOver(t, kt.Database{URL: pg.Run(t, pg.Options{}).URL("postgres")})
	d.Query(t, "ALTER FUNCTION pg_catalog.version RENAME TO hidden_version")
	d.Query(t, "CREATE FUNCTION pg_catalog.version() RETURNS text LANGUAGE sql AS $$SELECT 'PostgreSQL 15.2-YB-2.25.1.0-b0'$$")
	_, err := Run(kt.Context(t), options(d))
	kt.Fails(t, err, "YugabyteDB")
	_, err = Release(kt.Context(t), options(d))
	kt.OK(t, err)
}

package embed_test

import (
	"testing"

	"github.com/keelson-io/keelson/embed"
	kt "github.com/keelson-io/keelson/test/kinetest"
	"github.com/keelson-io/keelson/test/pg"
)

// The role's own search path does not select a store either.
func TestSearchPathOfRole(t *testing.T) {
	db := pg.Run(t, pg.Options{})
	url := db.URL("postgres")
	alter := func(sql string) {
		_, err := db.Query(kt.Context(t), sql)
		kt.OK(t, err)
	}
	alter("CREATE SCHEMA a")
	for _, role := range []string{"ALTER ROLE postgres", "ALTER ROLE postgres IN DATABASE postgres"} {
		alter(role + " SET search_path = a, public")
		_, err := embed.Start(kt.Context(t), embed.Config{Postgres: url, Logger: new(kt.Log).Logger()})
		kt.Fails(t, err, "--datastore-name")
		alter(role + " RESET search_path")
	}
	s, _ := start(t, embed.Config{Postgres: url})
	stop(t, s)
	alter("ALTER ROLE postgres SET search_path = a")
	var log kt.Log
	s, err := embed.Start(kt.Context(t), embed.Config{Postgres: url, Logger: log.Logger()})
	kt.OK(t, err)
	stop(t, s)
	kt.OK(t, log.Has("search_path does not select a store"))
}

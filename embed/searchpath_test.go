package embed_test

import (
	"testing"

	"github.com/keelson-io/keelson/embed"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/pg"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

// The role's own search path does not select a store either.
func TestSearchPathOfRole(t *testing.T) {
	slow.Test(t)
	db := pg.Run(t, pg.Options{})
	url := db.URL("postgres")
	alter := func(sql string) {
		_, err := db.Query(await.Context(t), sql)
		assert.OK(t, err)
	}
	alter("CREATE SCHEMA a")
	for _, role := range []string{"ALTER ROLE postgres", "ALTER ROLE postgres IN DATABASE postgres"} {
		alter(role + " SET search_path = a, public")
		_, err := embed.Start(await.Context(t), embed.Config{Postgres: url, Logger: new(testlog.Log).Logger()})
		assert.Fails(t, err, "--datastore-name")
		alter(role + " RESET search_path")
	}
	s, _ := start(t, embed.Config{Postgres: url})
	stop(t, s)
	alter("ALTER ROLE postgres SET search_path = a")
	_, err := embed.Start(await.Context(t), embed.Config{Postgres: url, Logger: new(testlog.Log).Logger()})
	assert.Fails(t, err, "--datastore-name")
	// This path leads to public, so kine would use the same data.
	s, _ = start(t, embed.Config{Postgres: url + "&search_path=absent,public"})
	stop(t, s)
}

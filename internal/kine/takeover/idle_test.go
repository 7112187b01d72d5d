package takeover

import (
	"context"
	"errors"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/kinetest"
	"github.com/keelson-io/keelson/test/kit/pg"
)

// idleEnder ends all idle sessions before and after the copy, as idle_session_timeout does during a long takeover.
type idleEnder struct {
	location
	end func()
}

func (e idleEnder) create(ctx context.Context, fill func(*datastore.Draft) error) error {
	defer e.end()
	return e.location.create(ctx, func(draft *datastore.Draft) error {
		e.end()
		defer e.end()
		return fill(draft)
	})
}

func TestIdleSessionsAreEnded(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	d := kinetest.Database{URL: pg.Run(t, pg.Options{}).URL("postgres")}
	d.Fill(t, 3)
	block(t, d)
	end := func() {
		await.Success(t, "the idle sessions to end", func(context.Context) error {
			if d.Query(t, "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE state = 'idle' AND backend_type = 'client backend'") != "0" {
				return errors.New("there are still idle sessions")
			}
			return nil
		})
	}
	at(t, d, func(s *tableAndStore) error {
		s.store = idleEnder{s.store, end}
		return s.takeOver(await.Context(t))
	})
}

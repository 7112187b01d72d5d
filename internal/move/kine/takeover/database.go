package takeover

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

// withLockRetrying is like Options.withLock, but starts again while Postgres or its pooler answers that it is unavailable, and while another
// program holds kine's file. That is safe, because a takeover may be interrupted at any step.
func (o Options) withLockRetrying(ctx context.Context, fn func(*tableAndStore) error) error {
	if o.File != "" {
		return o.awaitFile(ctx, func() error { return o.withLock(ctx, fn) })
	}
	var unreachable error
	err := postgres.Await(ctx, o.Logger, func() error {
		err := o.withLock(ctx, fn)
		if kinetable.IsUnavailable(err) { // openDatabase has done the waiting for these errors
			unreachable = err
			err = nil
		}
		return err
	})
	return cmp.Or(err, unreachable)
}

func (s *tableAndStore) openDatabase(ctx context.Context) (done func(), err error) {
	config, err := s.Postgres.ConnConfig()
	if err != nil {
		return nil, err
	}
	if s.refuseLookAlike {
		config.AfterConnect = pgclient.RefuseLookAlike
	}
	connect := func() (err error) {
		s.table, err = kinetable.Connect(ctx, s.Postgres.URL, config)
		return err
	}
	if s.IfThere {
		err = connect()
	} else if err = postgres.Await(ctx, s.Logger, connect); kinetable.NoDatabase(err) {
		creating := kinetable.CreateDatabase(ctx, s.Postgres.URL, config) // may fail because another server has just created it
		if err = connect(); err != nil {
			err = errors.Join(err, creating)
		}
	}
	if err != nil {
		return nil, err
	}
	var unlock func()
	err = s.await(ctx, otherServer, func() (_ bool, err error) {
		unlock, err = s.table.TryLock(ctx)
		return unlock != nil, err
	})
	if err != nil {
		return nil, errors.Join(err, s.table.Close())
	}
	return func() {
		unlock()
		s.table.Close()
	}, nil
}

// schema is a store in Postgres.
type schema struct{ opts postgres.Options }

// newSchema returns the store that belongs to the kine table in the Postgres schema kineSchema. Each kine table gets its own store,
// because several clusters may share a database, each with a different search_path.
func newSchema(o Options, kineSchema string) schema {
	s := schema{o.Postgres}
	s.opts.Name = "keelson"
	s.opts.Logger = slog.New(slog.DiscardHandler) // the server logs the same messages later
	s.opts.AnySearchPath = true
	if kineSchema != "public" {
		s.opts.Name += "_" + kineSchema
	}
	if !postgres.ValidName(s.opts.Name + releasedSuffix) {
		sum := sha256.Sum256([]byte(kineSchema))
		s.opts.Name = fmt.Sprintf("keelson-%x", sum[:7])
	}
	return s
}

// findSchema returns the store that belongs to kine's table.
func (s *tableAndStore) findSchema(ctx context.Context) (location, error) {
	if s.status.Shadowed && !s.status.Exists {
		return nil, fmt.Errorf("the role's own schema %s hides kine's table: add search_path to the URL, with only the schema that has your data", s.status.Schema)
	}
	// Look for a store with a hashed name first. The added dot makes the plain name invalid, which forces newSchema to use a hash.
	hashed := newSchema(s.Options, s.status.Schema+".")
	if has, err := hashed.exists(ctx); has || err != nil {
		return hashed, err
	}
	usual := newSchema(s.Options, "public")
	hasUsual, err := usual.exists(ctx)
	if err != nil || hasUsual && s.status.Schema == usual.name() {
		return usual, err
	}
	own := newSchema(s.Options, s.status.Schema)
	if slices.Contains(s.status.Searched, own.name()) {
		// The store's schema name is already on the search path, for example because the role is named keelson. Creating that schema
		// would hide kine's table. So a new store gets the hashed name instead. An existing store keeps its name.
		if has, err := own.exists(ctx); has || err != nil {
			return own, err
		}
		own = hashed
	}
	// The store "keelson" may be this cluster's, if no table of kine accounts for it. A new, empty store would then hide the data.
	hidesNothing := !hasUsual || s.status.Exists || s.status.PublicBlocked
	if hidesNothing || own.name() == usual.name() || s.IfThere {
		return own, nil
	}
	if has, err := own.exists(ctx); has || err != nil {
		return own, err
	}
	return nil, fmt.Errorf("the database has a store in the schema keelson, but this search path belongs to the store %[1]s. To use the data, rename the schema to %[1]s. To begin with an empty store, start kine once", own.name())
}

func (s schema) name() string { return s.opts.Name }

func (s schema) exists(ctx context.Context) (bool, error) { return postgres.Exists(ctx, s.opts) }

func (s schema) create(ctx context.Context, fill func(*datastore.Draft) error) error {
	return datastore.SchemaFor(s.opts).Create(ctx, fill)
}

// asideName returns an unused name for the store after Release. It fails if a server is running on the store.
func (s schema) asideName(ctx context.Context) (string, error) {
	// Other errors are ignored, because a damaged store must not bar the way back to kine.
	if err := postgres.CheckUnused(ctx, s.opts); errors.Is(err, drivers.ErrLocked) {
		return "", err
	}
	return datedName(s.opts.Name, releasedSuffix, func(name string) (bool, error) {
		s.opts.Name = name
		return s.exists(ctx)
	})
}

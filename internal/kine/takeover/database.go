package takeover

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/datastore"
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

// The code below tells an operator that a copy of kine's table in Postgres has restored nothing, and that dropping the table has reset nothing.

const (
	// lockTime is how long a seal waits for the takeover lock.
	lockTime = 5 * time.Second
	// sealRetry is the pause after a seal that has failed.
	sealRetry = 10 * time.Second
)

// checkTable returns an error unless kine's table and the store belong together. It notes a table that has no valid note.
func (s *tableAndStore) checkTable(ctx context.Context) error {
	store, owned := "the schema "+s.store.name(), s.status.Phase == kinetable.Owned
	switch {
	case !s.hasStore && s.status.Dropped:
		return fmt.Errorf("%w, and kine's rows were dropped. Restore the store from a backup. To begin with an empty store, run: %s", s.errNoStore(), s.onTable("release", "--yes"))
	case !s.hasStore && owned:
		return fmt.Errorf("%w, and kine's table has only the old data up to revision %d. Restore the store from a backup. To use the old data, run: %s", s.errNoStore(), s.status.Revision, s.onTable("release", "--yes"))
	case !s.hasStore:
		return nil
	case s.status.Revision > s.status.BlockedAt:
		return s.errReplaced()
	}
	origin, err := s.table.Origin(ctx, s.status, s.store.name())
	switch {
	case err != nil:
		s.warnUnnoted(err)
	case origin == kinetable.Removed:
		first := ""
		if s.status.NoSchema {
			first = "First create the schema " + s.status.Schema + " again. "
		}
		return fmt.Errorf("kine's table was dropped, but that resets nothing: the data is in %s. %sTo keep that data, run: %s. To begin with an empty store, run: %s", store, first, s.onTable("accept"), s.onTable("release", "--yes"))
	case origin == kinetable.Replaced && owned:
		return fmt.Errorf("an older copy of kine's table was put back, but that restores nothing: the data is in %s. To keep that data, run: %s. To use the copy's data, run: %s", store, s.onTable("accept"), s.onTable("release", "--yes"))
	case origin == kinetable.Unnoted && owned && s.status.Exists && !s.DryRun:
		s.warnUnnoted(s.table.NoteTable(ctx, s.store.name()))
	}
	return nil
}

func (s *tableAndStore) errReplaced() error {
	return fmt.Errorf("kine's table was written or replaced, and Keelson has its own data in the schema %s. To keep that data, drop the table or view kine, and run: %s. To use kine's data, run: %s", s.store.name(), s.onTable("accept"), s.onTable("release", "--yes"))
}

// onTable returns a command of keelson kine for this database. It has a placeholder for a password, which must stay out of the log.
func (s *tableAndStore) onTable(words ...string) string {
	line := slices.Concat([]string{"keelson", "kine"}, words, []string{"--endpoint", cmp.Or(datastore.PublicURL(s.Postgres.URL), "URL")})
	if config, err := s.Postgres.ConnConfig(); err == nil && config.Password != "" {
		return "PGPASSWORD=PASSWORD " + condition.Command(line...)
	}
	return condition.Command(line...)
}

const unnotedText = "Keelson cannot mark kine's table as taken over, so a restored copy of the table may go unnoticed, and kine may be able to serve its old rows"

func (o Options) warnUnnoted(err error) {
	if err != nil {
		o.Logger.Warn(unnotedText, "error", err)
	}
}

// Accept lets the store go on with its present data, whatever has happened to kine's file or table. A server may be running.
func Accept(ctx context.Context, o Options) error {
	o.IfThere = true
	return o.withLock(ctx, func(s *tableAndStore) error {
		switch {
		case !s.hasStore:
			return s.errNoStore()
		case s.File != "":
			return s.acceptFile(ctx)
		case s.status.Revision > s.status.BlockedAt:
			return s.errReplaced()
		case s.DryRun:
			return nil
		}
		if err := s.ownTable(ctx); err != nil {
			return err
		}
		if err := s.table.NoteTable(ctx, s.store.name()); err != nil {
			return err
		}
		s.warnUnnoted(s.seal(ctx))
		return nil
	})
}

// Watch seals the table in Postgres if Run could not. A failure stops no server: Watch reports it, and tries again until stop is called.
func Watch(ctx context.Context, o Options, conditions *condition.List) (stop func()) {
	o.IfThere = true
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	seal := func() (done bool) {
		locking, cancel := context.WithTimeout(ctx, lockTime)
		defer cancel()
		err := o.withLock(locking, func(s *tableAndStore) error { return s.seal(locking) })
		if err == nil {
			conditions.Clear(condition.KineUnnoted)
			return true
		}
		conditions.Set(condition.Condition{Name: condition.KineUnnoted, Text: unnotedText + ": " + err.Error()})
		return false
	}
	var retrying sync.WaitGroup
	if sealed := seal(); !sealed {
		retrying.Go(func() {
			for !sealed && wait.Sleep(ctx, sealRetry) {
				sealed = seal()
			}
		})
	}
	return func() {
		cancel()
		retrying.Wait()
	}
}

// The code below keeps kine from serving its old rows. A block stops only writes, so a kine that is started by mistake would still show
// stale data. Every start seals, which also covers the tables that an earlier release has taken over.

// seal seals the table in Postgres, if Keelson owns it. It reads the status again, because the caller may have changed the table.
func (s *tableAndStore) seal(ctx context.Context) (err error) {
	if s.status, err = s.table.Status(ctx); err != nil || s.status.Phase != kinetable.Owned || !s.status.Exists {
		return err
	}
	if s.status.Sealed && !s.status.PartlySealed {
		return nil
	}
	return s.table.Seal(ctx)
}

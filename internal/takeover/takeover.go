package takeover

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/kinetable"
)

// Options says where kine's table is. Either File or Postgres.URL is set.
type Options struct {
	// File is kine's SQLite file.
	File string
	// Postgres is kine's database. Its Name is ignored.
	Postgres postgres.Options
	// IfThere leaves a database without kine's table alone. Otherwise it gets an empty, blocked table.
	IfThere bool
	Logger  *slog.Logger
}

// store is the place of Keelson's data.
type store interface {
	// name returns the data directory, or the name of the log.
	name() string
	exists(ctx context.Context) (bool, error)
	// create calls fill on a draft, and gives the draft its name if fill succeeds.
	create(ctx context.Context, fill func(opener) error) error
	// setAside renames the store, unless a server runs on it. It returns the new name.
	setAside(ctx context.Context) (string, error)
}

// opener opens a draft.
type opener func(readOnly bool) (draft, error)

type draft interface {
	drivers.Log
	io.Closer
}

// site is kine's table and Keelson's store, under the lock.
type site struct {
	Options
	table    *kinetable.DB
	status   kinetable.Status
	store    store
	hasStore bool
}

// Run takes over kine's data, unless that was done before. It returns the server's data directory, or its --datastore-name.
// With IfThere it returns "" if there is neither a table nor a store.
func Run(ctx context.Context, o Options) (name string, err error) {
	err = o.locked(ctx, func(s *site) error {
		if o.IfThere && !s.status.Exists && s.status.Phase == kinetable.Free && !s.hasStore {
			return nil
		}
		name = s.store.name()
		if o.IfThere && o.File == "" && !s.status.Exists && s.status.Phase == kinetable.Free {
			return nil // Keelson has always had this database
		}
		return s.takeOver(ctx)
	})
	if err != nil {
		return "", fmt.Errorf("take over kine's data: %w", err)
	}
	return name, nil
}

func (s *site) takeOver(ctx context.Context) error {
	switch phase := s.status.Phase; {
	case phase == kinetable.Owned && !s.hasStore:
		return fmt.Errorf("the store %s is missing, and kine's table has only the old data up to revision %d. Restore the store from a backup. To use the old data, run keelson kine release", s.store.name(), s.status.Revision)
	case s.hasStore && s.status.Revision > s.status.BlockedAt:
		return fmt.Errorf("kine's table was written or replaced, and Keelson has its own data in %s. To use kine's data, run keelson kine release. To use Keelson's, drop the table kine", s.store.name())
	case phase == kinetable.Owned && s.status.Exists:
		return nil
	}
	if s.status.Exists && s.status.Phase == kinetable.Free {
		if err := s.table.Unused(ctx); err != nil {
			return err
		}
	}
	if err := s.table.Block(ctx); err != nil {
		return fmt.Errorf("block kine's table: %w", err)
	}
	if !s.hasStore {
		if err := s.store.create(ctx, func(open opener) error { return s.copy(ctx, open) }); err != nil {
			return errors.Join(err, s.undoBlock(ctx, err))
		}
	}
	return s.table.Own(ctx)
}

// undoBlock lets kine run again after a failure. The block stays if a store exists, or may still appear.
func (s *site) undoBlock(ctx context.Context, failure error) error {
	if errors.Is(failure, drivers.ErrUncertain) || errors.Is(failure, postgres.ErrBusy) {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 10*time.Second)
	defer cancel()
	exists, err := s.store.exists(ctx)
	if err == nil && !exists {
		err = s.table.Unblock(ctx)
	}
	if err != nil {
		return fmt.Errorf("kine's table is still blocked (keelson kine release frees it): %w", err)
	}
	return nil
}

// Released describes what Release has done.
type Released struct {
	// WasBlocked reports whether there was a block.
	WasBlocked bool
	// Revision is where kine goes on.
	Revision int64
	// Store is the new name of Keelson's store, or "" if there was none.
	Store string
}

// Release gives the table back to kine. It sets Keelson's store aside, so that a later start takes over again.
func Release(ctx context.Context, o Options) (r Released, err error) {
	o.IfThere = true
	err = o.locked(ctx, func(s *site) error {
		r = Released{WasBlocked: s.status.Phase != kinetable.Free, Revision: s.status.Revision}
		if !s.status.Exists && !r.WasBlocked {
			return errors.New("the database has no table kine")
		}
		if s.hasStore {
			if r.Store, err = s.store.setAside(ctx); err != nil {
				return err
			}
		}
		return s.table.Unblock(ctx)
	})
	return r, err
}

// locked calls fn while no other process takes over or releases.
func (o Options) locked(ctx context.Context, fn func(*site) error) error {
	s := &site{Options: o}
	open := s.openFile
	if o.File == "" {
		open = s.openDatabase
	}
	done, err := open(ctx)
	if err != nil {
		return err
	}
	defer done()
	if s.status, err = s.table.Status(ctx); err != nil {
		return err
	}
	if o.File == "" {
		if s.store, err = s.findSchema(ctx); err != nil {
			return err
		}
	}
	if s.hasStore, err = s.store.exists(ctx); err != nil {
		return err
	}
	return fn(s)
}

// await calls try until it succeeds or fails, and logs once that it waits.
func (s *site) await(ctx context.Context, what string, try func() (ok bool, err error)) error {
	for first := true; ; first = false {
		if ok, err := try(); ok || err != nil {
			return err
		}
		if first {
			s.Logger.Info("waiting for " + what)
		}
		select {
		case <-time.After(200 * time.Millisecond):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

const otherServer = "another server, which is taking over kine's data"

// releasedSuffix is the time layout that ends the name of a released store.
const releasedSuffix = "-released-20060102-150405"

// releasedName returns a free name for a store that is set aside now. If the name is taken, it tries the next second.
func releasedName(store string, taken func(name string) (bool, error)) (string, error) {
	for at := time.Now().UTC(); ; at = at.Add(time.Second) {
		name := store + at.Format(releasedSuffix)
		if is, err := taken(name); !is || err != nil {
			return name, err
		}
	}
}

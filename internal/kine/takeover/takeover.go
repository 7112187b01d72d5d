// Package takeover moves kine's data into a Keelson store at the first start. The store lies beside kine's table. In SQLite, a [Keeper]
// then keeps the table current, so that the tools of kine's host go on working.
//
// # Steps
//
// All steps run under a lock. So if two servers start together, only one does the takeover.
// The progress is recorded in kine's database as a phase: first Free, then Copying, then Owned.
//
//  1. Fail if kine is still running.
//  2. Block all writes to the table. The phase is now Copying. An SQLite file with rows is blocked only in step 5.
//  3. Copy the rows into a draft: a store under a temporary name. Read the draft and the table again, and compare them.
//     A history that is swollen, or does not fit, is left behind: see kinetable.View.Shorten.
//  4. In SQLite, fail unless the disk has room to work, and set a previous store aside. Give the draft the store's name, atomically.
//  5. Set the phase to Owned. The server accepts clients only after this step.
//  6. Seal the table, so that kine can neither start nor read.
//  7. In SQLite, the Keeper frees the space of kine's rows, and then writes the store's live keys. The file is now a kept one, and has no phase.
//
// # Invariants
//
//   - The table is blocked at the revision of the copy. So every write by kine either is in the copy or has failed.
//   - A store that has its final name is complete: see datastore.Draft.
//   - Keelson never silently rebuilds a store from kine's old rows. If the phase is Owned and the store is missing, the store was lost.
//   - No store is ever deleted, and a failed takeover leaves the table to kine. In SQLite, so does a crash before step 5.
//   - A copy of kine's old rows that is put back restores nothing, and a table that is dropped in Postgres resets nothing. Keelson says so,
//     until an operator calls Accept or Release.
//   - While Keelson serves, the table is sealed, or it is blocked and a condition says so. Every start seals, so this covers tables that
//     an earlier release took over.
//   - Damage in kine's SQLite file does not keep an existing store from being served. The file is set aside, and written again.
//   - Release in Postgres is one transaction. The table gets every acknowledged write, unless the operator accepts the loss. If the store
//     may have taken writes, the table is raised and compacted. So kine uses no revision again, and refuses every watch from before.
//
// These hold for the SQLite file while a [Keeper] keeps it current:
//
//   - A kept file has one whole state of the store, and that state is on the store's disk. So the file is never ahead of the store.
//   - A kept file is open for kine only if it has every acknowledged write, or after Release.
//   - No client waits for the Keeper, and the Keeper waits for no reader of the file. It holds one old index, and one batch of values.
//   - The Keeper changes only a file beside which a start would serve the store. It leaves any other file for the next start.
//   - After Keeper.Erase has succeeded, a kept file and its WAL have only the values of live keys.
//
// # States at startup
//
// For SQLite, package statefile has the table. In Postgres the rows stay as they are, and these are the states:
//
//	phase    store    meaning                              action
//	Free     no       first start                          step 1
//	Copying  no       crash during step 3                  step 2
//	Copying  yes      crash after step 4                   step 5
//	Owned    yes      any later start                      serve, unless the table has grown, is a copy or was dropped
//	Owned    no       store lost                           refuse
//	Free     yes      table replaced, or store restored    refuse, unless the table is empty and the store was never beside it
//
// Options.Restore comes first, if the store is missing and the table is empty or Owned. If it makes a store, the start goes on with that.
//
// A table that was read in from a dump has another OID than its note says. The note is void once the store was restored too.
package takeover

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/server/datastore"
)

// Options says where kine's table is. Either File or Postgres.URL is set.
type Options struct {
	// File is kine's SQLite file.
	File string
	// Postgres is kine's database. Its Name is ignored.
	Postgres postgres.Options
	// IfThere skips the takeover if kine's table is missing. Without IfThere, Run creates an empty table that refuses writes.
	IfThere bool
	// FileOff makes a Keeper empty the file, instead of keeping it current. See FileVariable.
	FileOff bool
	// DryRun makes Release, Drop and Accept stop after their checks. It must not be set for anything else.
	DryRun bool
	// AcceptLoss lets Release in Postgres go on although kine gets less than the store has. See Released.Lacks.
	AcceptLoss bool
	// Restore may make the store with this name from a backup. It is called if there is no store, and kine's table has no data of
	// its own: it is empty, or its rows were taken over before. Optional.
	Restore func(ctx context.Context, name string) error
	Logger  *slog.Logger
	// Machine has the wall clock. Only tests set it.
	Machine machine.Machine

	refuseLookAlike bool // only Run does, so that the way back to kine stays open
}

// location is where Keelson keeps its data: a data directory or a Postgres schema.
type location interface {
	// name returns the path of the data directory, or the name of the Postgres schema.
	name() string
	exists(ctx context.Context) (bool, error)
	// create calls fill to write the store under a temporary name. If fill succeeds, the store gets its final name.
	create(ctx context.Context, fill func(*datastore.Draft) error) error
}

// tableAndStore holds kine's table and Keelson's store. They are read and changed only while the takeover lock is held.
type tableAndStore struct {
	Options
	table     *kinetable.DB
	status    kinetable.Status
	store     location
	hasStore  bool
	fileFacts // only for SQLite
	newStore
}

// MaxRequestBytes is kine's limit on request size. A server with kine's data needs the same limit, because its objects may be that large.
const MaxRequestBytes = 2 << 20

// Run takes over kine's data, unless that was done before. It returns the store's name: a data directory for SQLite, or a
// --datastore-name for Postgres. If o.IfThere is set and there is neither a table nor a store, Run returns "".
func Run(ctx context.Context, o Options) (name string, err error) {
	o.refuseLookAlike = true
	err = o.withLockRetrying(ctx, func(s *tableAndStore) error {
		noTable := !s.status.Exists && s.status.Phase == kinetable.Free && s.damage == nil
		if o.IfThere && noTable && !s.hasStore {
			return nil
		}
		name = s.store.name()
		switch {
		case o.File != "":
			return s.startOnFile(ctx)
		case o.IfThere && noTable:
			return s.checkTable(ctx) // the database has a store but no kine table, so there is nothing to take over
		}
		if err := s.takeOver(ctx); err != nil {
			return err
		}
		s.warnUnnoted(s.seal(ctx)) // Watch tries again, and reports a failure as a condition
		return nil
	})
	if err != nil {
		return "", fmt.Errorf("take over kine's data: %w", err)
	}
	return name, nil
}

// takeOver is the start in Postgres.
func (s *tableAndStore) takeOver(ctx context.Context) error {
	if err := s.restore(ctx); err != nil {
		return err
	}
	if err := s.checkTable(ctx); err != nil {
		return err
	}
	return s.ownTable(ctx)
}

// ownTable takes the steps up to the phase Owned that are still missing.
func (s *tableAndStore) ownTable(ctx context.Context) error {
	switch {
	case s.status.Phase == kinetable.Owned && s.status.Exists:
		return nil
	case s.status.Dropped:
		return s.dropRows(ctx) // the table is missing; Block would create it too, but would forget the drop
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
		if err := s.makeStore(ctx); err != nil {
			return errors.Join(err, s.undoBlock(ctx, err))
		}
	}
	s.warnUnnoted(s.table.NoteTable(ctx, s.store.name()))
	return s.table.Own(ctx)
}

// inDataDir reports whether kine's file lies in the data directory of another store.
func (s *tableAndStore) inDataDir(ctx context.Context) bool {
	has, _ := directory{path: filepath.Dir(s.File)}.exists(ctx)
	return has
}

// restore calls Options.Restore if the store is missing and kine has no data.
func (s *tableAndStore) restore(ctx context.Context) (err error) {
	takenOver := s.status.Phase == kinetable.Owned && s.status.Revision <= s.status.BlockedAt
	kineHasData := s.status.Revision > 0 && !takenOver // a backup must not hide rows that no store has copied
	if s.Restore == nil || s.hasStore || kineHasData {
		return nil
	}
	if err := s.Restore(ctx, s.store.name()); err != nil {
		return err
	}
	s.hasStore, err = s.store.exists(ctx)
	return err
}

// unblockTimeout limits undoBlock, which also runs after its context has ended.
const unblockTimeout = 10 * time.Second

// undoBlock makes kine's table writable again after a failed takeover. The table stays blocked if Keelson's store exists.
// It also stays blocked if the store might appear later, for example after a commit whose outcome is unknown.
func (s *tableAndStore) undoBlock(ctx context.Context, failure error) error {
	if errors.Is(failure, drivers.ErrUncertain) || errors.Is(failure, postgres.ErrBusy) {
		return nil
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), unblockTimeout)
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
	// WasBlocked reports whether kine's table was blocked or sealed.
	WasBlocked bool
	// Revision is the table's last revision. kine continues from it.
	Revision int64
	// Store is the new name of Keelson's store, or "" if there was none. After a dry run it is the present name.
	Store string
	// Lacks is a sentence about the writes or the users that the table lacks, or "".
	Lacks string
}

const lacksAll = "The table lacks all writes since the takeover."

var errNoTable = errors.New("the database has no table kine")

func (s *tableAndStore) errNoStore() error {
	return fmt.Errorf("the store %s is missing", s.store.name())
}

// Release makes the table readable and writable for kine again. It renames Keelson's store, so that a later start uses the table.
func Release(ctx context.Context, o Options) (r Released, err error) {
	o.IfThere = true
	err = o.withLock(ctx, func(s *tableAndStore) error {
		if s.File != "" {
			r, err = s.releaseFile(ctx)
		} else {
			r, err = s.releaseTable(ctx)
		}
		return err
	})
	return r, err
}

// setStoreAside renames the store's directory, and returns its new name, or "" if there is none. A dry run returns the present name.
func (s *tableAndStore) setStoreAside(ctx context.Context) (string, error) {
	d := s.store.(directory)
	switch {
	case !s.hasStore:
		return "", nil
	case !s.DryRun:
		return d.rename(ctx, releasedSuffix)
	}
	unlock, err := d.lock(ctx)
	if err != nil {
		return "", err
	}
	unlock()
	return d.name(), nil
}

// withLock calls fn with the takeover lock held. The lock excludes Run and Release in other processes.
func (o Options) withLock(ctx context.Context, fn func(*tableAndStore) error) error {
	s := &tableAndStore{Options: o}
	open := s.openFile
	if o.File == "" {
		open = s.openDatabase
	}
	done, err := open(ctx)
	if err != nil {
		return err
	}
	defer done()
	if o.File == "" {
		if err := s.lookAtDatabase(ctx); err != nil {
			return err
		}
	}
	return fn(s)
}

func (s *tableAndStore) lookAtDatabase(ctx context.Context) (err error) {
	if s.status, err = s.table.Status(ctx); err != nil {
		return err
	}
	if s.store, err = s.findSchema(ctx); err != nil {
		return err
	}
	s.hasStore, err = s.store.exists(ctx)
	return err
}

// awaitRetry is the pause between two attempts of await.
const awaitRetry = 200 * time.Millisecond

// await calls try repeatedly until try returns true or an error. If the first attempt returns false, await logs one message.
func (s *tableAndStore) await(ctx context.Context, what string, try func() (ok bool, err error)) error {
	for first := true; ; first = false {
		if ok, err := try(); ok || err != nil {
			return err
		}
		if first {
			s.Logger.Info("waiting for " + what)
		}
		if !wait.Sleep(ctx, awaitRetry) {
			return ctx.Err()
		}
	}
}

const otherServer = "another server, which is taking over kine's data"

// dateSuffix is the time layout that ends the name of whatever is set aside. Release appends releasedSuffix to a store's name.
const (
	dateSuffix     = "-20060102-150405"
	releasedSuffix = "-released" + dateSuffix
)

// damagedMark stands before the date in the name of a damaged file that was set aside.
const damagedMark = "-damaged"

// datedName appends the current time to a name. If that name is taken, it tries later times, in steps of one second.
func datedName(base, layout string, taken func(name string) (bool, error)) (string, error) {
	for at := time.Now().UTC(); ; at = at.Add(time.Second) {
		name := base + at.Format(layout)
		if is, err := taken(name); !is || err != nil {
			return name, err
		}
	}
}

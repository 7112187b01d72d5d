package takeover

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/lineage/headroom"
	"github.com/keelson-io/keelson/internal/move/kine/kinetable"
	"github.com/keelson-io/keelson/internal/move/kine/mirror"
	"github.com/keelson-io/keelson/internal/move/kine/statefile"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const (
	// roundPause follows each round. It limits the updates of the file, and so it is the longest that a change waits for one.
	roundPause = time.Second
	// routineDelay is how long heartbeats and events wait, unless another change takes them along.
	routineDelay = time.Minute
	// checkInterval is how often the Keeper asks whether a round is due for another reason than a change.
	checkInterval = 10 * time.Second
	// lateAfter is how long a round may take before a condition says so.
	lateAfter = 30 * time.Second
	// offInterval is the time between two stamps in a file that is turned off. They show an old copy of it after a crash.
	offInterval = time.Hour
	// The Keeper reads the whole file after firstVerify, and then every verifyInterval.
	firstVerify, verifyInterval = 10 * time.Minute, 24 * time.Hour
)

// Keeper keeps kine's SQLite file current while a server runs on the store beside it. The package comment lists what holds meanwhile.
// The caller must call Begin before it serves clients, then Run, and Close when the store has stopped.
// Only Check, Observe and Erase are safe for concurrent use.
type Keeper struct {
	file  tableAndStore
	store *sqllog.Store

	begun bool
	// written is the index that the file has while its header is header. It is nil until the first update.
	written *mvcc.Index
	header  kinetable.Header
	stamped time.Time
	// seen is the file as the last round has left it, and seenBeside its WAL and the store's record.
	seen       fileState
	seenBeside [2]fileState
	// lastRound is when the last round began, and reached is the durable position of the store's log at that time.
	lastRound time.Time
	reached   int64
	// wanted is the position of the last change that is not routine. changed signals it, and has capacity 1.
	wanted  atomic.Int64
	changed chan struct{}
	// erasures has the calls of Erase, each with a channel for its result.
	erasures     chan chan<- error
	shrinkFailed time.Time
	// damage is set if the rows of the file are damaged, which its marks do not show.
	damage atomic.Pointer[foundDamage]

	trouble atomic.Pointer[condition.Condition]
	// roundBegan is nil between two rounds.
	roundBegan atomic.Pointer[time.Time]
}

// foundDamage holds for the file with a stamp's ID, until that is replaced.
type foundDamage struct {
	id    uint64
	cause error
}

// NewKeeper returns a keeper for the file of Run, and for the store that Run has named.
func NewKeeper(o Options, store *sqllog.Store) *Keeper {
	k := &Keeper{store: store, changed: make(chan struct{}, 1), erasures: make(chan chan<- error)}
	k.file.Options, k.file.open = o, kinetable.OpenKept
	return k
}

// step says when a round takes place.
type step int

const (
	first step = iota
	later
	erasing
	last
)

// errNotOurs means that the file has changed so that the store would not be served.
var errNotOurs = errors.New("kine's file is no longer the store's")

// Begin seals the file and brings it up to date. It fails if the store must not be served, or if kine could still start on the file.
func (k *Keeper) Begin(ctx context.Context) (err error) {
	s := &k.file
	if s.File, err = resolve(s.File); err != nil { // the program may change its working directory
		return err
	}
	err = s.awaitFile(ctx, func() error { return k.round(ctx, first) })
	if k.damage.Load() != nil {
		err = k.round(ctx, first)
	}
	for kinetable.IsFull(err) && k.isOpen() { // the server must not serve beside an open file, and the seal needs space
		if freed := s.giveUpSpace(); !freed {
			break
		}
		err = k.round(ctx, first)
	}
	switch {
	case err == nil: // even if a stop has begun, so that Close opens the file again
	case errors.Is(err, errNotOurs):
		return s.refusal(statefile.Decide(s.facts).Why)
	case ctx.Err() != nil:
		return ctx.Err()
	case errors.Is(err, errNotRaised):
		return err
	case !s.hasLooked, k.isOpen():
		return fmt.Errorf("seal %s, so that kine cannot serve it while it lags: %w", s.File, err)
	}
	k.begun = true
	return nil
}

// isOpen reports whether kine could start on the store's file.
func (k *Keeper) isOpen() bool { return k.file.facts.File == statefile.Kept && k.file.marks.Top > 0 }

// Run updates the file until ctx ends. A failure stops no server, and Check reports it.
func (k *Keeper) Run(ctx context.Context) error {
	var verifying sync.WaitGroup
	defer verifying.Wait()
	path := k.file.File
	verifying.Go(func() {
		for pause := firstVerify; wait.Sleep(ctx, pause); pause = verifyInterval {
			k.verify(ctx, path)
		}
	})
	for check := time.Tick(checkInterval); ; {
		select {
		case <-k.changed:
			if k.trouble.Load() != nil { // a failed update may have written much, so only the next check tries again
				continue
			}
		case result := <-k.erasures:
			result <- k.erase(ctx)
			continue
		case <-check:
			if !k.isDue() {
				continue
			}
		case <-ctx.Done():
			return nil
		}
		_ = k.round(ctx, later) // Check has the error
		wait.Sleep(ctx, roundPause)
		if k.reached < k.wanted.Load() { // with relaxed writes, Observe hears of a change before it is durable
			wait.Nudge(k.changed)
		}
	}
}

// Observe is an sqllog.Observer. It asks for a round after each change that is not routine.
func (k *Keeper) Observe(u sqllog.Update) {
	if u.Kind == sqllog.Reloaded || u.Kind == sqllog.Committed && !k.store.IsRoutine(u) {
		k.wanted.Store(u.Index.End.Position)
		wait.Nudge(k.changed)
	}
}

// isDue reports whether a round has work that Observe does not ask for. It opens no file.
func (k *Keeper) isDue() bool {
	s, ix := &k.file, k.store.Durability().Index
	unfinished := k.trouble.Load() != nil || k.damage.Load() != nil || !s.record.Emptied
	touched := statFile(s.File) != k.seen || s.statBeside() != k.seenBeside
	lags := ix.End.Position != k.reached || ix.Rev != s.marks.Revision
	return unfinished || touched || lags && time.Since(k.lastRound)+checkInterval > routineDelay
}

// statBeside changes if another program writes the file through SQLite, or if the store is removed.
func (s *tableAndStore) statBeside() [2]fileState {
	return [...]fileState{statFile(s.File + "-wal"), statFile(s.recordPath())}
}

// verify looks for damage in the rows that no update reads. It runs beside the rounds, so it may use only Keeper.damage.
func (k *Keeper) verify(ctx context.Context, path string) {
	r, err := readRecord(path + Suffix)
	if err == nil && r.Phase == statefile.Keeping && k.trouble.Load() == nil {
		k.noteDamage(r.Stamp.ID, mirror.Verify(ctx, path))
	}
}

func (k *Keeper) noteDamage(id uint64, err error) {
	if errors.Is(err, kinetable.ErrChecksum) || errors.Is(err, kinetable.ErrDamaged) {
		k.damage.Store(&foundDamage{id, err})
	}
}

// Close writes the store's last state, and opens the file for kine. If that fails, the file stays sealed.
func (k *Keeper) Close() {
	s := &k.file
	defer s.closeFile()
	if !k.begun {
		return
	}
	ctx := context.Background()
	switch err := s.awaitFile(ctx, func() error { return k.round(ctx, last) }); {
	case errors.Is(err, errNotOurs):
		s.Logger.Warn(s.putBack(statefile.Decide(s.facts)).Text)
	case err != nil:
		s.Logger.Warn("kine cannot start on its file until Keelson has started and stopped again", "file", s.File, "error", err)
	case s.marks.Top > 0 && k.written.AuthEnabled():
		s.Logger.Warn("kine can start on its file now. kine has no users, and would show all keys to every client", "file", s.File)
	}
}

// round looks at the file, and updates it if it is the store's.
func (k *Keeper) round(ctx context.Context, step step) error {
	k.roundBegan.Store(new(time.Now()))
	defer k.roundBegan.Store(nil)
	s := &k.file
	k.lastRound, k.reached = time.Now(), k.store.Durability().Index.End.Position
	err := k.lockAndKeep(ctx, step)
	k.seenBeside = s.statBeside()
	switch {
	case err == nil, errors.Is(err, errNotErased):
		k.trouble.Store(nil)
	case errors.Is(err, errNotOurs):
		k.trouble.Store(new(s.putBack(statefile.Decide(s.facts))))
	case ctx.Err() == nil:
		k.noteDamage(s.marks.ID, err)
		k.trouble.Store(new(k.notCurrent(err)))
	}
	return err
}

func (k *Keeper) lockAndKeep(ctx context.Context, step step) error {
	s := &k.file
	unlock, err := s.lockFile(ctx)
	if err != nil {
		return err
	}
	defer unlock()
	// SQLite does not notice that its open file was replaced or overwritten.
	before := statFile(s.File)
	touched := step != first && before != k.seen
	if touched {
		s.closeFile()
	}
	k.seen = before
	if err := s.look(ctx); err != nil {
		return err
	}
	defer k.noteOwnWrites(s.record.Stamp)
	if d := k.damage.Load(); d != nil && d.id == s.marks.ID && statefile.Decide(s.facts).Action.Serves() {
		s.facts.File, s.damage = statefile.Damaged, d.cause
	}
	ix := k.store.Index()
	s.compare(ix.Lineage(), ix.Rev)
	d := statefile.Decide(s.facts)
	switch {
	case !d.Action.Serves():
		s.closeFile()
		return errors.Join(errNotOurs, s.disownFile())
	case s.facts.File == statefile.Damaged && touched:
		s.closeFile()
		return fmt.Errorf("another program may still be writing it: %w", s.damage)
	case d.Action == statefile.Replace, s.facts.File == statefile.Missing:
		k.damage.Store(nil)
		if err := s.writeAgain(ctx, d); err != nil {
			return err
		}
	}
	if step == first {
		if err := k.passRevisions(ctx); err != nil {
			return err
		}
	}
	if off := k.off(); off != kinetable.NotOff {
		return k.keepOff(ctx, step, off)
	}
	if err := k.keep(ctx, step); err != nil || step == last {
		return err
	}
	return k.shrink(ctx, step)
}

// noteOwnWrites keeps the round's own update from counting as another program's. stamp is the one from before the round.
func (k *Keeper) noteOwnWrites(stamp statefile.Stamp) {
	if now := statFile(k.file.File); k.file.record.Stamp != stamp && now.Inode == k.seen.Inode {
		k.seen = now
	}
}

// passRevisions keeps the store from giving out a revision that the file shows to be used. A client that has seen the earlier
// change at that revision would never be sent the new one.
func (k *Keeper) passRevisions(ctx context.Context) (err error) {
	s := &k.file
	ctx = sqllog.WithCaller(ctx, mvcc.ServerItself)
	ix := k.store.Index()
	s.compare(ix.Lineage(), ix.Rev) // the file may be a new one by now
	// A file without rows cannot replace the store, but its header shows that the store is an older copy.
	headerIsAhead := s.facts.File == statefile.Dropped && s.marks.ID != 0 && s.facts.FileAhead
	raisedSince := ix.Raised() > s.marks.Revision
	switch {
	case headerIsAhead && !raisedSince:
		s.Logger.Warn("the store lacks writes that kine's file has had, so the revision is raised, and all clients list again", "file_revision", s.marks.Revision)
		known := max(ix.Rev, s.marks.Revision)
		_, err = k.store.Do(ctx, &mvcc.Bump{By: headroom.First(headroom.Shown, known, s.Machine.Now()) - known, Above: s.marks.Revision}, 0)
	case s.record.MustRaise: // the file may have been replaced, so nothing shows which revisions kine has used
		_, err = k.store.Do(ctx, &mvcc.Bump{By: headroom.First(headroom.Suspected, ix.Rev, s.Machine.Now()) - ix.Rev}, 0)
	case s.marks.Seen > ix.Rev && s.marks.Seen < headroom.MaxKnown: // kine has run on the file, but has changed no key
		_, err = k.store.Do(ctx, &mvcc.Skip{To: s.marks.Seen}, 0)
	}
	if err != nil {
		return fmt.Errorf("%w: %w", errNotRaised, err)
	}
	return nil
}

var errNotRaised = errors.New("raise the revision above that of kine's file")

package takeover

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/kine/kinetable"
	"github.com/keelson-io/keelson/internal/kine/statefile"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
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
// Only the checks, Observe and Erase are safe for concurrent use.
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
		k.noteDamage(r.Stamp.ID, verifyKept(ctx, path))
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
		_, err = k.store.Do(ctx, &mvcc.Bump{By: lineage.FirstRevision(lineage.CauseShown, known, s.Machine.Now()) - known, Above: s.marks.Revision}, 0)
	case s.record.MustRaise: // the file may have been replaced, so nothing shows which revisions kine has used
		_, err = k.store.Do(ctx, &mvcc.Bump{By: lineage.FirstRevision(lineage.CauseSuspected, ix.Rev, s.Machine.Now()) - ix.Rev}, 0)
	case s.marks.Seen > ix.Rev && s.marks.Seen < lineage.MaxKnownRevision: // kine has run on the file, but has changed no key
		_, err = k.store.Do(ctx, &mvcc.Skip{To: s.marks.Seen}, 0)
	}
	if err != nil {
		return fmt.Errorf("%w: %w", errNotRaised, err)
	}
	return nil
}

var errNotRaised = errors.New("raise the revision above that of kine's file")

// The code below has what a round writes, once it knows that the file is the store's.

// off returns the reason for keeping no keys in the file.
func (k *Keeper) off() kinetable.Off {
	switch s := &k.file; {
	case s.facts.File == statefile.Dropped && s.marks.Off != kinetable.OffByVariable:
		return kinetable.OffByCommand
	case s.FileOff:
		return kinetable.OffByVariable
	}
	return kinetable.NotOff
}

// keepOff empties the file. Afterwards it only renews the stamp.
func (k *Keeper) keepOff(ctx context.Context, step step, why kinetable.Off) error {
	s := &k.file
	ix := k.store.Durability().Index
	isOff := s.marks.Off == why && s.record.Phase == statefile.Off && s.status.Sealed
	if isOff && step == later && (time.Since(k.stamped) < offInterval || ix.Rev == s.marks.Revision) {
		return nil
	}
	k.stamped = time.Now()
	k.written = nil
	if isOff && step != first { // a crash may have left the pages of the rows
		return s.update(ctx, func(u *kinetable.Update) error { return describeKept(u, ix) })
	}
	return s.turnOff(ctx, why, ix.Rev)
}

// keep brings the file up to the store's durable state.
func (k *Keeper) keep(ctx context.Context, step step) error {
	s := &k.file
	if err := s.settle(ctx); err != nil {
		return err
	}
	source := keptSource{Index: func() *mvcc.Index { return k.store.Durability().Index }, Values: k.store.PastValues}
	isKept := s.facts.File == statefile.Kept
	since := k.written
	if !isKept || s.marks.Header != k.header {
		since = nil
	}
	if step == later && since != nil && s.record.Stamp == s.facts.Stamp && keptIsCurrent(s.marks.Header, source.Index(), since) {
		return nil
	}
	// kine's old rows go first, because the disk may have no room beside them. A crash may have left their pages in a dropped file.
	if !isKept && (s.status.Revision > 0 || s.facts.File == statefile.Dropped) {
		if err := s.turnOff(ctx, kinetable.OffByVariable, source.Index().Rev); err != nil && !errors.Is(err, kinetable.ErrRead) {
			return err
		}
	}
	if err := k.checkRoom(source.Index(), since); err != nil {
		k.written = nil // it may take long, and an old index holds memory
		return errors.Join(err, k.sealOnly(ctx))
	}
	if !isKept {
		s.Logger.Info("writing the store's keys into kine's file", "file", s.File, "keys", source.Index().Keys())
	}
	var written *mvcc.Index
	err := s.update(ctx, func(u *kinetable.Update) (err error) {
		begin := u.Clear
		if isKept {
			begin = u.Seal
		}
		if err := begin(); err != nil {
			return err
		}
		if isKept && hasRoom(s.dataDir(), sizeOf(s.File)) { // on a full disk, deletes must still reach the file
			if err := u.ZeroFreedPages(); err != nil {
				return err
			}
		}
		if written, err = writeKept(ctx, u, source, since); err != nil {
			return err
		}
		if step == last && written.Rev == k.store.Index().Rev {
			return u.Open()
		}
		return nil
	})
	if k.written = nil; err != nil {
		return err
	}
	k.written, k.header = written, s.marks.Header
	if step == last {
		return k.finish()
	}
	return nil
}

func (k *Keeper) checkRoom(ix, since *mvcc.Index) error {
	s := &k.file
	if s.facts.File == statefile.Kept {
		return s.checkRoomToUpdate(keptLacks(ix, since, s.marks.Revision), 0)
	}
	return s.checkRoomToUpdate(keptLacks(ix, nil, 0), sizeOf(s.File))
}

// sealOnly seals an open file that has no room for the store's writes.
func (k *Keeper) sealOnly(ctx context.Context) error {
	if k.isOpen() {
		return k.file.update(ctx, (*kinetable.Update).Seal)
	}
	return nil
}

// finish records a clean stop.
func (k *Keeper) finish() error {
	s := &k.file
	if s.marks.Top == 0 {
		return errors.New("the store's last writes are not on its disk")
	}
	s.closeFile()
	s.record.Stopped, s.record.File = true, statFile(s.File)
	return s.record.write(s.dataDir())
}

// The code below gives the space of deleted keys back, and erases the copies that SQLite leaves when it moves rows between pages.

// shrinkRetry is the pause after a shrink has failed, because each attempt may write the whole file.
const shrinkRetry = time.Hour

// errNotErased comes from a round that has brought the file up to date.
var errNotErased = errors.New("the file may still have deleted values")

// Erase brings the file up to date, and leaves no other value in it or in its WAL. Run does the work.
func (k *Keeper) Erase(ctx context.Context) error {
	result := make(chan error, 1)
	select {
	case k.erasures <- result:
		return <-result
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (k *Keeper) erase(ctx context.Context) error {
	err := k.round(ctx, erasing)
	switch {
	case err == nil:
		return nil
	case kinetable.IsFull(err), errors.Is(err, disk.ErrReserve):
		err = fmt.Errorf("%w: %w", drivers.ErrNoSpace, err) // keelson reclaim then advises to free space
	}
	return fmt.Errorf("erase deleted values from %s: %w", k.file.File, err)
}

// shrink rewrites an up-to-date file for Erase, or if most of it is free.
func (k *Keeper) shrink(ctx context.Context, step step) error {
	s := &k.file
	used, free, err := s.table.Space(ctx)
	isWorthIt := step == later && free > max(used, smallUpdate) && time.Since(k.shrinkFailed) > shrinkRetry
	if err != nil || !isWorthIt && step != erasing {
		return err
	}
	if err = s.checkRoomToUpdate(used, 0); err == nil {
		err = s.update(ctx, (*kinetable.Update).Vacuum)
		k.header = s.marks.Header
	}
	switch {
	case err != nil:
		k.shrinkFailed = time.Now()
		s.Logger.Warn("kine's file could not be shrunk, and may still have deleted values", "file", s.File, "error", err)
	case s.walHeld:
		err = errors.New("another program is reading it")
	default:
		return nil
	}
	return fmt.Errorf("%w: %w", errNotErased, err)
}

// Check returns the conditions of the file.
func (k *Keeper) Check(context.Context) []condition.Condition {
	if began := k.roundBegan.Load(); began != nil && time.Since(*began) > lateAfter {
		return []condition.Condition{k.notCurrent(fmt.Errorf("an update has taken more than %v", lateAfter))}
	}
	if c := k.trouble.Load(); c != nil {
		return []condition.Condition{*c}
	}
	return nil
}

// CheckReplaced reports a damaged file that was set aside within the last day. The file's name has the time.
func (k *Keeper) CheckReplaced(context.Context) []condition.Condition {
	dir, base := filepath.Split(k.file.File)
	entries, _ := os.ReadDir(dir) // Check reports a directory that cannot be used
	for _, e := range slices.Backward(entries) {
		date, ok := strings.CutPrefix(e.Name(), base+damagedMark)
		if at, err := time.Parse(dateSuffix, date); ok && err == nil && condition.RecentRepair(at, time.Now()) {
			text := fmt.Sprintf("at %s the server replaced %s, which was damaged. The damaged file is %s", at.Format(time.RFC3339), k.file.File, dir+e.Name())
			return []condition.Condition{{Name: condition.DataReplaced, Text: text}}
		}
	}
	return nil
}

func (k *Keeper) notCurrent(err error) condition.Condition {
	s := &k.file
	c := condition.Condition{Name: condition.KineUnnoted, Text: fmt.Sprintf("%s is not up to date, so a copy of it lacks the latest writes: %v", s.File, err)}
	switch full := kinetable.IsFull(err) || errors.Is(err, disk.ErrReserve); {
	case full && s.walHeld && sizeOf(s.File+"-wal") >= smallUpdate:
		c.Text += fmt.Sprintf(". Its WAL cannot shrink, because %s keeps a transaction open", kinetable.Holder(s.File))
	case full:
		c.Plan = remedy.Do(remedy.FreeSpace(s.File))
	case kinetable.IsDenied(err):
		c.Plan = remedy.Do(remedy.Inspect(s.File).Noting("The server must be able to write that file and its directory"))
	}
	return c
}

// putBack is the condition of a running server whose file is no longer its own.
func (s *tableAndStore) putBack(d statefile.Decision) condition.Condition {
	dir := s.dataDir()
	if !s.hasStore {
		return condition.Condition{
			Name: condition.KinePutBack, Text: dir + " was removed. The server still serves its data, which will be lost when it stops",
			Plan: remedy.If("the directory was only moved", remedy.PutBack(dir)).OrIf("it is gone",
				remedy.Call("save the data", "keelson", "snapshot", "save", "snapshot.db", "--lost-quorum"), remedy.Stop(),
				remedy.Run("restore the data", "keelson", "restore", "--from=snapshot.db", "--data-dir="+dir),
				s.acceptStep(), remedy.Start(),
			).Losing("the writes after the snapshot"),
		}
	}
	next, plan := "will be refused", remedy.Do(s.acceptStep())
	switch d.Action {
	case statefile.Reset:
		next = "will begin with an empty store"
		plan = plan.OrIf("you want an empty store", remedy.Restart()).Losing("all keys")
	case statefile.Restore, statefile.TakeOver:
		next = "will restore that file"
		plan = plan.OrIf("you want the file's data", remedy.Restart()).Losing("the writes that the file lacks")
	}
	text := fmt.Sprintf("%s %s. The server's data is in %s, and it no longer updates the file. The next start %s", s.File, d.Why, dir, next)
	entries, _ := os.ReadDir(filepath.Dir(s.File)) // the condition is true without this advice
	for _, e := range entries {
		// k3s's --cluster-init renames the file, and may never start Keelson again.
		if path := filepath.Join(filepath.Dir(s.File), e.Name()); path != s.File && identity(path) == s.record.FileID {
			text += fmt.Sprintf(". The file was renamed to %s, and stays sealed. To open it for kine, run: %s", path,
				condition.Command("keelson", "kine", "release", "--endpoint", Endpoint(path)))
		}
	}
	return condition.Condition{Name: condition.KinePutBack, Plan: plan, Text: text}
}

func (s *tableAndStore) acceptStep() remedy.Step {
	return remedy.Run("keep the current data", "keelson", "kine", "accept", "--endpoint", Endpoint(s.File))
}

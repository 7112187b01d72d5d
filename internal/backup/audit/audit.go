package audit

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/archive/ship"
	"github.com/keelson-io/keelson/internal/backup/source"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/diagnose"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Remedies makes the plans for one destination. restore.Remedies implements it.
type Remedies interface {
	Accept(purpose string, flags ...string) remedy.Step
	Verify(flags ...string) remedy.Step
	Change(setting, value string) []remedy.Step
	Elsewhere() []remedy.Step
	Snapshot(destination.Snapshot) remedy.Plan
	Timeline(archive.StoreID, archive.TimelineID) remedy.Plan
	OtherStore(own, other archive.StoreID) remedy.Plan
	Rival(place string) remedy.Plan
	Chosen(own archive.StoreID) remedy.Plan
}

// Settings follow from the server's flags.
type Settings struct {
	// Dir is the destination, unless that is a bucket. DataDirs hold the live data.
	Dir      string
	DataDirs []string
	// CheckMount is that of the destination.Directory. It returns nil for a bucket.
	CheckMount func() error
	// CheckKey returns an error if the server has a secret key that does not open its backups.
	CheckKey func() error
	// KeyFile has that key.
	KeyFile string
	// Keyless is set if the server has no recipient, and may not end the encryption of a backup either.
	Keyless  bool
	Remedies Remedies
}

// Engine is the part of sqllog.Store that an Auditor uses.
type Engine interface {
	Index() *mvcc.Index
	Linearizable(ctx context.Context) (*mvcc.Index, error)
	Do(ctx context.Context, request any, size int) (any, error)
}

// Options describes a running store. All fields are required.
type Options struct {
	Settings
	Store Engine
	// InCharge and Tenure are those of ship.Source.
	InCharge func() bool
	Tenure   func() uint64
	// Now is the wall clock.
	Now        func() time.Time
	Conditions *condition.List
}

// kind is what differs between the two kinds of backup.
type kind interface {
	// next waits for a reason for a check in the background, and returns that check. It returns nil when ctx ends.
	next(ctx context.Context) check
	// checkFully makes one attempt at a check with full effort. See retrying.
	checkFully(ctx context.Context, attempt int) (condition.Evidence, error)
	// testTakeover tests whether this server could continue the leader's backups. It returns errNotShared if they are not in its
	// destination, and errNoKey if it could not encrypt them.
	testTakeover(ctx context.Context, known inventory) error
	// lag returns the present condition.Reach.Lag, if it is known.
	lag() (time.Duration, bool)
}

// A check examines the destination once. It runs while it holds Auditor.turn. Its evidence leaves out Auditor.lasting.
type check func(context.Context) (condition.Evidence, error)

// retrying returns a check that calls once until it returns an error other than errChanged. Each attempt lists the destination again.
func retrying(once func(ctx context.Context, attempt int) (condition.Evidence, error)) check {
	return func(ctx context.Context) (e condition.Evidence, err error) {
		for attempt := range attempts {
			if e, err = once(ctx, attempt); !errors.Is(err, errChanged) {
				break
			}
		}
		return e, err
	}
}

// listAgain ends an attempt that has asked for a repair, which returned err. After a success, the next attempt must confirm the repair.
func listAgain(err error) (condition.Evidence, error) {
	return condition.Evidence{}, cmp.Or[error](err, errChanged)
}

// pending is an error that says what the evidence waits for.
type pending string

func (p pending) Error() string { return string(p) }

const (
	errNotInCharge = pending("the server in charge of the backup has just changed")
	errChanged     = pending("the backup changed during each attempt to check it")
	errNoRead      = pending("the store cannot be compared with its backup now")
)

var (
	errNotShared = errors.New("the destination lacks the leader's backup")
	errNoKey     = errors.New("the server has no key to encrypt with")
)

// errOutdated means that a check has nothing to add to the last one.
var errOutdated = errors.New("the listing is older than the last check")

const (
	// backgroundTime limits a check that nobody waits for.
	backgroundTime = 2 * time.Minute
	// attempts limits the listings of one check. A repair lies between each two.
	attempts = 4
	// slowRetryPause follows a retry that has outlasted its question. Questions must not keep a failing server busy with uploads.
	slowRetryPause = 10 * time.Minute
	// leaderTime is how long the server in charge may take to notice a deletion after the same question.
	leaderTime = time.Second
)

// Auditor watches one kind of backup.
type Auditor struct {
	Options
	kind  kind
	of    mvcc.BackupKind
	noun  string
	place string
	part  *condition.Part
	turn  chan struct{} // full while a check runs
	asked chan struct{} // signals a question with light effort; capacity 1

	// The turn guards these fields.
	tenure    uint64    // at the start of the check
	checked   time.Time // when the last check ended
	nextRetry time.Time
	inventory inventory
	logged    string // the text in the log that inventory comes from
	files     map[fileID]*fileState
	samples   int // counts the calls of sample
	// marked has a clause for each fault that keelson backup verify has found, unless an operator has accepted it.
	marked []string

	mu   sync.Mutex
	last condition.Evidence
	// lasting has the conditions that hold until a listing disproves them.
	lasting []condition.Condition
	awaited pending
	stopped bool
}

func newAuditor(o Options, of mvcc.BackupKind, place string) *Auditor {
	a := &Auditor{Options: o, of: of, place: place, part: o.Conditions.NewPart(), turn: make(chan struct{}, 1), asked: make(chan struct{}, 1)}
	a.adopt(o.Store.Index())
	return a
}

// Start follows the server's own listings in the background. The result stops that, and ends the conditions.
func (a *Auditor) Start(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() {
		defer contain.Catch(ctx)
		for l := a.kind.next(ctx); l != nil; l = a.kind.next(ctx) {
			if a.InCharge() {
				bounded, cancel := context.WithTimeout(ctx, backgroundTime)
				a.run(bounded, l)
				cancel()
			}
		}
	})
	return func() {
		cancel()
		running.Wait()
		a.locked(func() { a.stopped = true })
		a.part.Report()
	}
}

func (a *Auditor) locked(do func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	do()
}

// Prove is a condition.Proof.
func (a *Auditor) Prove(ctx context.Context, effort condition.Effort) (e condition.Evidence) {
	switch {
	case !a.InCharge():
		return a.standBy(ctx, effort)
	case effort == condition.Full:
		e = a.run(ctx, retrying(a.kind.checkFully))
	default:
		e = a.lastEvidence()
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	return condition.Weigh(condition.KeptUnless(a.lasting...), e)
}

// lastEvidence returns the result of the last check, with the present lag.
func (a *Auditor) lastEvidence() (e condition.Evidence) {
	wait.Nudge(a.asked)
	a.locked(func() { e = a.last })
	lag, known := a.kind.lag()
	switch {
	case e.State == "", e.State == condition.Kept && !known:
		return notKnown(pending("the " + a.noun + " has not been checked yet"))
	case e.Reach != nil:
		e.Reach = &condition.Reach{Lag: lag, Oldest: e.Reach.Oldest}
	}
	return e
}

// run runs a check and returns its evidence. It returns when ctx ends at the latest, because a read of a dead mount ignores ctx.
// The check then keeps the turn, so that no further goroutines pile up behind it.
func (a *Auditor) run(ctx context.Context, l check) condition.Evidence {
	select {
	case a.turn <- struct{}{}:
	case <-ctx.Done():
		return a.overdue()
	}
	result := make(chan condition.Evidence, 1)
	go func() {
		defer func() { <-a.turn }()
		defer contain.Catch(ctx)
		a.tenure = a.Tenure()
		a.locked(func() { a.awaited = "" })
		e, err := l(ctx)
		if errors.Is(err, errOutdated) {
			result <- e
			return
		}
		a.checked = time.Now()
		if ctx.Err() == nil {
			e = condition.Weigh(a.checkSettings(), a.explain(e, err))
			a.locked(func() { a.last = e })
			result <- e
		}
	}()
	select {
	case e := <-result:
		return e
	case <-ctx.Done():
		return a.overdue()
	}
}

// overdue records and returns the evidence of a check that has not ended in time.
func (a *Auditor) overdue() condition.Evidence {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.last = notKnown(cmp.Or(a.awaited, pending(a.place+" has not responded in time")))
	return a.last
}

// explain turns the error of a check into evidence.
func (a *Auditor) explain(e condition.Evidence, err error) condition.Evidence {
	if p, ok := errors.AsType[pending](err); ok {
		return notKnown(p)
	}
	if err != nil {
		return unusable(a.place, "the "+a.noun+" fails", err)
	}
	return e
}

// await waits for work of the Shipper or the Runner. If ctx ends first, the evidence names that work.
func (a *Auditor) await(ctx context.Context, what pending, work func(context.Context) error) error {
	a.locked(func() { a.awaited = what })
	err := work(ctx)
	if ctx.Err() == nil {
		a.locked(func() { a.awaited = "" })
	}
	return err
}

// catchUp runs work that brings the backup up to date. failure is the error of the last attempt, or nil. After a retry that was too slow
// for its question, catchUp only returns that failure for slowRetryPause.
func (a *Auditor) catchUp(ctx context.Context, failure error, work func(context.Context) error) error {
	if failure != nil && time.Now().Before(a.nextRetry) {
		return failure
	}
	a.nextRetry = time.Time{}
	err := a.await(ctx, pending("the "+a.noun+" is still being written"), work)
	if failure != nil && ctx.Err() != nil {
		a.nextRetry = time.Now().Add(slowRetryPause)
	}
	return err
}

// noteOutage passes on the result of a request to the destination. After an outage there, a retry is worth its cost again.
func (a *Auditor) noteOutage(err error) error {
	if err != nil {
		a.nextRetry = time.Time{}
	}
	return err
}

// setConditions replaces the lasting conditions.
func (a *Auditor) setConditions(found []condition.Condition) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.lasting = slices.Clip(found)
	if !a.stopped {
		a.part.Report(found...)
	}
}

// standBy returns the evidence of a server that is not in charge. It has none, unless it could not take over.
func (a *Auditor) standBy(ctx context.Context, effort condition.Effort) (e condition.Evidence) {
	a.setConditions(nil)
	switch {
	case effort == condition.Full:
		e = a.run(ctx, a.compareWithLeader)
	case a.Dir != "":
		e = a.run(ctx, a.checkAccess)
	}
	a.locked(func() { a.last = condition.Evidence{} })
	unanswered := e.State == condition.NotKnown && effort == condition.Full
	if e.State == condition.Broken || unanswered {
		return e
	}
	return condition.Evidence{}
}

func (a *Auditor) checkAccess(context.Context) (condition.Evidence, error) {
	if err := a.mayWrite(); err != nil {
		return a.cannotTakeOver(err), nil
	}
	return condition.Evidence{}, nil
}

// mayWrite asks the kernel whether the directory can be written. It writes nothing.
func (s Settings) mayWrite() error {
	if err := s.CheckMount(); err != nil {
		return err
	}
	if err := unix.Access(s.Dir, unix.W_OK); errors.Is(err, unix.EROFS) || errors.Is(err, unix.EACCES) {
		return &fs.PathError{Op: "write to", Path: s.Dir, Err: err}
	}
	return nil
}

func (a *Auditor) cannotTakeOver(err error) condition.Evidence {
	return unusable(a.place, "the "+a.noun+" would stop if this server took over", err)
}

// compareWithLeader tests whether this server could continue the backup that the leader's inventory describes.
//
// If the backup is missing here, it may have been deleted from a shared destination. The leader then notices the loss, and reports it.
// So the test is repeated after a pause, before it blames this server's destination.
func (a *Auditor) compareWithLeader(ctx context.Context) (condition.Evidence, error) {
	for _, pause := range []time.Duration{0, leaderTime} {
		wait.Sleep(ctx, pause)
		known := decodeInventory(a.Store.Index().Inventory(a.of))
		leaderHasNoBackup := known.Loss != 0 || len(known.Stretches)+len(known.Snapshots) == 0
		switch err := a.kind.testTakeover(ctx, known); {
		case errors.Is(err, errNoKey):
			name := condition.BackupUnencrypted
			if a.of == mvcc.ScheduledBackup {
				name = condition.SnapshotsUnencrypted
			}
			text := "the " + a.noun + " is encrypted, and would stop if this server took over, because it has no key to encrypt for"
			return broken(name, text, ship.EncryptionPlan()), nil
		case err != nil && !errors.Is(err, errNotShared):
			return a.cannotTakeOver(err), nil
		case err == nil, leaderHasNoBackup:
			return condition.Evidence{}, nil
		}
	}
	return broken(condition.BackupNotShared, "the leader's "+a.noun+" is not in this server's "+a.place, nil), nil
}

// unusable returns the evidence for a destination whose use has ended with err. The effect is a clause, such as "a restore would fail".
func unusable(place, effect string, err error) condition.Evidence {
	plan := diagnose.Place(place, err)
	if unmounted, ok := errors.AsType[*destination.NotMountedError](err); ok {
		return broken(condition.BackupUnmounted, unmounted.Error()+", so the backup waits", plan)
	}
	return failing(effect+": "+Cause(err), plan)
}

// MarkReporter returns a function for the result of each attempt to write an archive.Mark. It reports backup_failing from the second
// failure in a row, because the mark is overdue only then. The function is for one goroutine.
func MarkReporter(conditions *condition.List, place string) func(error) {
	part, failed := conditions.NewPart(), false
	return func(err error) {
		var found []condition.Condition
		if failed && err != nil {
			found = unusable(place, "the backup cannot be marked as in use, so another machine may take it over", err).Against
		}
		failed = err != nil
		part.Report(found...)
	}
}

func kept(lag time.Duration, oldest time.Time) condition.Evidence {
	if walltime.Unset(oldest.UnixMilli()) {
		oldest = time.Time{}
	}
	return condition.Evidence{State: condition.Kept, Reach: &condition.Reach{Lag: lag, Oldest: oldest}}
}

func notKnown(why pending) condition.Evidence {
	return condition.Evidence{State: condition.NotKnown, Text: string(why)}
}

func broken(name condition.Name, text string, plan remedy.Plan) condition.Evidence {
	return condition.KeptUnless(condition.Condition{Name: name, Text: text, Plan: plan})
}

func failing(text string, plan remedy.Plan) condition.Evidence {
	return broken(condition.BackupFailing, text, plan)
}

// refuser explains the refusals of a restore from one place.
type refuser struct {
	place string
	Remedies
}

// refusal returns the evidence if a plain restore of a continuous backup ends with err.
func (r refuser) refusal(err error, store archive.StoreID) condition.Evidence {
	const refused = "a restore would be refused, because "
	if e, ok := errors.AsType[*archive.BuriedError](err); ok {
		return broken(condition.BuriedWrites, refused+"writes are buried in "+archive.Describe(e.Buried), r.Timeline(store, e.Buried[0].ID))
	}
	if e, ok := errors.AsType[*source.NewerSnapshotError](err); ok {
		return broken(condition.BuriedSnapshot, refused+"the continuous backup lacks writes of the snapshot "+e.Snapshot.Name(), r.Snapshot(e.Snapshot))
	}
	if errors.Is(err, archive.ErrContested) {
		return broken(condition.BackupRival, refused+archive.ErrContested.Error(), r.Rival(r.place))
	}
	return unusable(r.place, "a restore would fail", err)
}

// volatileParts has the parts of an error that may be secret, or differ between two attempts.
var volatileParts = []struct {
	*regexp.Regexp
	with string
}{
	{regexp.MustCompile(`://[^\s/"]*@`), "://"},
	{regexp.MustCompile(`(://[^\s"?]*)\?[^\s"]*`), "$1"},
	{regexp.MustCompile(`(continuous/v1/[0-9a-f]{16}/|keelson-[0-9a-f]{16}-|\.keelson-)[^\s:"]*`), "$1…"},
	{regexp.MustCompile(`\S+:\d+->`), ""},
	{regexp.MustCompile(`\s*\n\s*`), "; "},
}

// Cause returns the text of an error for a condition. It is one line of valid UTF-8, and "" for nil.
func Cause(err error) string {
	if err == nil {
		return ""
	}
	text := strings.ToValidUTF8(err.Error(), "\ufffd")
	for _, u := range volatileParts {
		text = u.ReplaceAllString(text, u.with)
	}
	return strings.TrimRight(fmt.Sprintf("%.600s", text), ". ")
}

// checkSettings finds the settings that make an intact backup useless. It returns the zero Evidence if there are none.
func (s Settings) checkSettings() condition.Evidence {
	for _, data := range s.DataDirs {
		if s.Dir != "" && inside(s.Dir, data) {
			return failing(fmt.Sprintf("the destination %s is inside the data directory %s, and would be lost with it", s.Dir, data), nil)
		}
	}
	if err := s.CheckKey(); err != nil {
		return failing(Cause(err), remedy.Do(remedy.Correct(s.KeyFile)))
	}
	return condition.Evidence{}
}

// inside reports whether dir is parent or lies below it, on the same file system.
func inside(dir, parent string) bool {
	outer, err := os.Stat(parent)
	if err != nil {
		return false
	}
	if dir, err = filepath.Abs(dir); err == nil {
		dir, err = filepath.EvalSymlinks(dir)
	}
	if err != nil {
		return false
	}
	for ; dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		info, err := os.Stat(dir)
		if err != nil || info.Sys().(*syscall.Stat_t).Dev != outer.Sys().(*syscall.Stat_t).Dev {
			return false
		}
		if os.SameFile(info, outer) {
			return true
		}
	}
	return false
}

package backup

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/internal/lineage"
)

// Options configures a Runner. The fields from Source to Logger are required, and the rest are optional.
type Options struct {
	// Source returns a snapshot of the current state.
	Source func(context.Context) (*Snapshot, error)
	Target destination.Target
	// Schedule says when backups are due. Keep says which ones are retained.
	Schedule Schedule
	Keep     Keep
	// Cluster is the cluster's ID.
	Cluster uint64
	// Leads reports whether this server is the leader, which makes the backups.
	Leads  func() bool
	Logger *slog.Logger
	// Recipients are public keys of age, as for --backup-recipient. If there are any, backups are encrypted to them.
	Recipients []string
	// Ready, if set, is called before the snapshot is taken. An error makes the attempt fail. Ready may access the target.
	Ready func(context.Context) error
	// Revision, if set, returns the store's current revision. An unverified backup with a higher revision does not affect the schedule.
	Revision func() int64
	// Committed, if set, returns a revision that covers every acknowledged write. The backups with writes that the store
	// lacks are then marked as Buried. Lineage, if set, is called after Committed, and returns the store's lineage or nil.
	Committed func(context.Context) (int64, error)
	Lineage   func() *lineage.Lineage
	// Loaded, if set, is a revision that covers every write acknowledged before LoadedAt, which is a result of time.Now.
	// Without it Run asks Committed, and a client's write may come first.
	Loaded   int64
	LoadedAt time.Time
	// KeepEncrypted makes an attempt without Recipients fail with ErrUnencrypted, if the last backup is encrypted.
	KeepEncrypted bool
	// OthersEncrypted decides that instead while the target has no snapshot. It reports on the target's other kinds of backups. Optional.
	OthersEncrypted func(context.Context) (bool, error)
	// Report, if set, gets the findings after each listing. A server that does not lead has none.
	Report func(Findings)
	// Verify verifies a backup made by another process, and returns ErrAltered if it is corrupt. If Verify is nil, backups are trusted.
	// Verify is not called for an encrypted backup. The Runner checks its header and its length.
	Verify func(io.Reader) error
	// Now returns the wall clock time. The default is time.Now.
	Now func() time.Time
	// Stall is a timeout: an operation is aborted if it makes no progress for this long. 0 means destination.DefaultStall.
	Stall time.Duration
}

// Runner makes backups on a schedule.
type Runner struct {
	o        Options
	slot     chan struct{}         // holds a token while an operation on the target runs
	watchdog *destination.Watchdog // detects that the running operation hangs
	requests chan stepRequest
	listed   chan struct{} // capacity 1
	settled  atomic.Bool

	// Only Run's goroutine uses the fields of this group.
	known      bool                   // true if the backups were listed since this server became the leader
	have       []destination.Snapshot // this cluster's backups, newest first
	fails      int                    // number of consecutive failures
	makeFailed bool                   // the last backup that this leader began has failed
	began      time.Time              // when Run was called
	madeOne    bool                   // a backup was made since then
	// verified holds the result of verification, by backup name. Unchecked backups are absent.
	verified    map[string]bool
	futureDated map[string]bool // see noteFutureDated
	findings    Findings
	unmarked    bool      // see Findings.Unmarked
	reviewed    time.Time // when findings was set
	reviewedNow bool      // the present step has listed the target

	// Only the operation that holds the slot uses the next two fields.
	start  *start          // nil after the first comparison
	buried map[string]bool // the names of the backups that this Runner has found buried

	mu      sync.Mutex
	stats   Stats
	made    Made      // the last one
	failure error     // the last one
	lastAt  time.Time // the time of stats.Last, by the monotonic clock
}

const (
	// poll is the interval for checking the clock and the leadership.
	poll = 10 * time.Second
	// reviewInterval is the time between two listings while there are findings.
	reviewInterval = 30 * time.Second
	// maxClockSkew is how far in the future a backup may be dated and still count as the latest.
	maxClockSkew = time.Hour
	// clockPatience is how long a clock that begins in 1970 gets to be set.
	clockPatience = 5 * time.Minute
)

var (
	// errNotLeading means that an operation was cancelled because the leader changed.
	errNotLeading = errors.New("another server makes the backups now")
	// errBusy means that a cancelled operation is still running.
	errBusy = fmt.Errorf("%w: the previous operation has not finished", destination.ErrStalled)
)

// NewRunner returns a Runner, which does nothing until Run is called.
func NewRunner(o Options) *Runner {
	if o.Now == nil {
		o.Now = time.Now
	}
	o.Stall = cmp.Or(o.Stall, destination.DefaultStall)
	return &Runner{
		o: o, slot: make(chan struct{}, 1), watchdog: destination.NewWatchdog(o.Stall), verified: map[string]bool{}, buried: map[string]bool{},
		requests: make(chan stepRequest), listed: make(chan struct{}, 1),
	}
}

// Run makes backups until ctx ends. If an attempt fails, Run logs the error and tries again.
func (r *Runner) Run(ctx context.Context) error {
	ctx = destination.WithWarnings(ctx, func(err error) { r.o.Logger.Warn(err.Error()) })
	r.began = time.Now()
	r.noteStart(ctx)
	r.probe(ctx)
	var request stepRequest
	for ctx.Err() == nil {
		r.reviewedNow = false
		pause := r.step(ctx, request.trigger)
		r.settled.Store(r.known && r.findings == Findings{} && r.Failure() == nil)
		if r.reviewedNow {
			wait.Nudge(r.listed)
		}
		if request.done != nil {
			close(request.done)
		}
		select {
		case <-time.After(pause):
			request = stepRequest{}
		case request = <-r.requests:
		case <-ctx.Done():
		}
	}
	return nil
}

// probe tries to list the target's backups, and logs the result. This lets the operator see a problem before this server
// becomes the leader. On the leader, probe does nothing, because Runner.step lists the backups anyway.
func (r *Runner) probe(ctx context.Context) {
	if r.o.Leads() {
		return
	}
	err := r.callWhile(ctx, func() bool { return !r.o.Leads() }, func(ctx context.Context) error {
		all, err := r.o.Target.List(ctx)
		if err == nil {
			_, _ = r.markBuried(ctx, all) // fails only without a leader, and the next leader compares again
		}
		return err
	})
	switch {
	case err == nil:
		r.o.Logger.Info("this server makes backups only while it is the leader", "target", r.o.Target.String())
	case ctx.Err() == nil && !errors.Is(err, errNotLeading):
		r.o.Logger.Warn("this server could not make backups if it had to take them over now", "target", r.o.Target.String(), "error", err)
	}
}

// now returns the wall clock time, without a monotonic reading.
func (r *Runner) now() time.Time { return r.o.Now().Round(0) }

// step makes a backup if one is due. It returns the pause until the next step.
func (r *Runner) step(ctx context.Context, why trigger) time.Duration {
	if !r.o.Leads() {
		r.known, r.fails = false, 0
		r.makeFailed = false
		r.report(Findings{})
		return poll
	}
	listingCurrent := r.known && r.fails == 0 && !r.reviewDue()
	if why == onSchedule && listingCurrent {
		if pause := r.untilDue(); pause > 0 {
			return pause
		}
	}
	// List the target again, because another server may have made the backup already.
	if err := r.refresh(ctx); err != nil {
		return r.failed(ctx, err, "the existing backups could not be listed")
	}
	r.reviewedNow = true
	retryNow := why == listNow && r.makeFailed
	if pause := r.untilDue(); pause > 0 && why != makeNow && !retryNow {
		// A good listing makes up for a failed one. It does not show that the target can be written.
		r.fails = 0
		r.update(func(s *Stats) { s.Failed = s.Failed && r.makeFailed })
		return pause
	}
	err := r.make(ctx)
	r.makeFailed = err != nil
	if err != nil {
		return r.failed(ctx, err, "the backup failed")
	}
	r.fails = 0
	return r.untilDue()
}

// untilDue returns the time until the next backup, capped at the poll interval. It returns 0 if a backup is due.
func (r *Runner) untilDue() time.Duration {
	now := r.now()
	b, ok := r.last(now)
	if !ok || r.ageUnknown(b, now) {
		return 0
	}
	next := r.o.Schedule.Next(b.Time)
	if next.IsZero() {
		return poll
	}
	return max(0, min(poll, next.Sub(now)))
}

// ageUnknown reports whether a backup lacks writes, and may be of any age. A clock that is never set shows the same times in each boot,
// and may never reach the next time of the schedule. Such a machine would never make a second backup.
func (r *Runner) ageUnknown(b destination.Snapshot, now time.Time) bool {
	clockStaysUnset := walltime.Unset(now.UnixMilli()) && time.Since(r.began) >= clockPatience
	if !clockStaysUnset || r.madeOne {
		return false
	}
	return r.o.Revision == nil || b.Revision < r.o.Revision()
}

// last returns the backup from which the schedule counts. It may still be unverified.
func (r *Runner) last(now time.Time) (destination.Snapshot, bool) {
	for _, b := range r.have {
		good, checked := r.verified[b.Name()]
		switch {
		case r.futureDated[b.Name()], b.Time.After(now) && b.Time.Sub(now) > r.tolerance(now):
			// A wrong clock has dated the backup. Counting from it would stop all backups until that date.
		case checked && !good:
			// The backup is corrupt.
		case checked:
			// A verified backup counts in spite of a mark. A clone that is behind marks every new backup, so one would always be due.
			return b, true
		case b.Mark != "", r.o.Revision != nil && b.Revision > r.o.Revision():
			// The backup is of another history, so it does not protect this store's writes.
		default:
			return b, true
		}
	}
	return destination.Snapshot{}, false
}

// verifyLatest verifies backups, newest first, until it finds a good one.
func (r *Runner) verifyLatest(ctx context.Context) error {
	for {
		b, ok := r.last(r.now())
		if !ok || r.verified[b.Name()] || r.o.Verify == nil {
			return nil
		}
		err := r.callAsLeader(ctx, func(ctx context.Context) error {
			r.watchdog.Expect(b.Size)
			stored, err := r.o.Target.Open(ctx, b.Name())
			if err != nil {
				return err
			}
			defer stored.Close()
			if b.Encrypted {
				return CheckEncrypted(destination.ProgressReader(stored, r.watchdog.Beat))
			}
			return r.o.Verify(destination.ProgressReader(stored, r.watchdog.Beat))
		})
		switch {
		case errors.Is(err, ErrAltered):
			r.o.Logger.Error("an incomplete backup is ignored", "target", r.o.Target.String(), "name", b.Name(), "error", err)
		case err != nil:
			return fmt.Errorf("read %s: %w", b.Name(), err)
		}
		r.verified[b.Name()] = err == nil
	}
}

// backupBackoff is the pause after a failed backup. It ends early at the time of the next scheduled one.
var backupBackoff = wait.Backoff{First: 5 * time.Second, Max: 10 * time.Minute}

// failed records a failure and returns the pause before the retry.
func (r *Runner) failed(ctx context.Context, err error, what string) time.Duration {
	switch {
	case ctx.Err() != nil:
		return poll
	case errors.Is(err, errNotLeading):
		r.o.Logger.Info("another server makes this backup", "target", r.o.Target.String())
		return 0
	}
	now := r.now()
	r.update(func(s *Stats) {
		s.fail(now)
		r.failure = err
	})
	r.fails++
	pause := backupBackoff.Pause(r.fails)
	// If the next backup is due before the pause ends, retry at that time and reset the backoff.
	if next := r.o.Schedule.Next(now); !next.IsZero() && next.Sub(now) < pause {
		pause, r.fails = next.Sub(now), 0
	}
	r.o.Logger.Error(what, "target", r.o.Target.String(), "error", err, "retry-in", pause)
	return pause
}

// refresh lists the target's backups and verifies the latest one.
func (r *Runner) refresh(ctx context.Context) error {
	var all []destination.Snapshot
	var found Findings
	err := r.callAsLeader(ctx, func(ctx context.Context) (err error) {
		if all, err = r.o.Target.List(ctx); err != nil {
			return err
		}
		found, err = r.review(ctx, all)
		return err
	})
	if err != nil {
		return err
	}
	r.report(found)
	r.have = ofCluster(r.o.Cluster, all)
	r.noteFutureDated()
	r.update(func(s *Stats) { s.others(r.o.Cluster, all) })
	if err := r.verifyLatest(ctx); err != nil {
		return err
	}
	if !r.known {
		r.logOthers()
	}
	r.known = true
	if b, ok := r.last(r.now()); ok {
		r.update(func(s *Stats) {
			r.noteLastTime(b)
			s.saw(b)
		})
	}
	return nil
}

// logOthers logs the number and size of other clusters' backups. These backups are never removed: they may predate a restore or data loss.
func (r *Runner) logOthers() {
	if s := r.Stats(); s.Others > 0 {
		r.o.Logger.Info("backups of other clusters are here; they are not removed", "target", r.o.Target.String(), "backups", s.Others, "total-bytes", s.OthersSize)
	}
}

// make makes a backup, and applies the retention policy.
func (r *Runner) make(ctx context.Context) error {
	if r.findings.Unencrypted {
		return ErrUnencrypted
	}
	keep := r.o.Keep
	if buried := r.findings.Buried; buried != nil && buried.Backup.Cluster == r.o.Cluster {
		keep = Keep{} // the target may have refused the mark, without which the Maker would remove backups
	}
	start := time.Now()
	r.update(func(s *Stats) { s.Running = true })
	var made *Made
	var discarded atomic.Pointer[string] // the call may be abandoned while it runs
	var altered []string
	for name, good := range r.verified {
		if !good {
			altered = append(altered, name)
		}
	}
	err := r.callAsLeader(ctx, func(ctx context.Context) error {
		m := &Maker{Target: r.o.Target, Cluster: r.o.Cluster, Keep: keep, Recipients: r.o.Recipients, Now: r.o.Now, Altered: altered, Progress: r.watchdog.Beat}
		m.Interval = longestInterval(r.o.Schedule, r.now())
		m.discarding = func(name string) { discarded.Store(&name) }
		sweepErr := m.Sweep(ctx)
		if r.o.Ready != nil {
			if err := r.o.Ready(ctx); err != nil {
				return errors.Join(destination.Cause(ctx, err), sweepErr)
			}
		}
		r.watchdog.Suspend()
		snapshot, err := r.o.Source(ctx)
		r.watchdog.Beat()
		if err != nil {
			return fmt.Errorf("make the snapshot: %w", destination.Cause(ctx, err))
		}
		defer snapshot.Close()
		r.watchdog.Expect(2 * snapshot.Size)
		if made, err = m.Make(ctx, snapshot); err != nil {
			return errors.Join(err, sweepErr)
		}
		made.Left = errors.Join(sweepErr, made.Left)
		return nil
	})
	took := time.Since(start)
	r.update(func(s *Stats) {
		s.Running = false
		if err == nil {
			r.noteLastTime(made.Snapshot)
			r.made = *made
			s.succeed(made.Snapshot, r.now(), took)
		}
	})
	if name := discarded.Load(); name != nil {
		r.verified[*name] = false // a removal may take effect late, and listings show the backup until then
	}
	if err != nil {
		return err
	}
	r.have, r.verified = []destination.Snapshot{made.Snapshot}, map[string]bool{made.Name(): true}
	r.madeOne = true
	r.logMade(made, took)
	return nil
}

func (r *Runner) logMade(made *Made, took time.Duration) {
	r.o.Logger.Info("made a backup", "target", r.o.Target.String(), "name", made.Name(), "revision", made.Revision,
		"total-bytes", made.Size, "took", took, "removed", len(made.Removed), "locked", len(made.Locked))
	r.logOthers()
	if made.Left != nil {
		r.o.Logger.Warn("the backup was made, but old backups could not be removed", "target", r.o.Target.String(), "error", made.Left)
	}
	if len(made.Former) > 0 {
		r.o.Logger.Info("backups from before a restore or a recovery are kept. To let them expire, pass the last one to keelson backup accept --snapshot",
			"target", r.o.Target.String(), "backups", len(made.Former), "last", made.Former[0].Name())
	}
}

func (r *Runner) callAsLeader(ctx context.Context, do func(context.Context) error) error {
	return r.callWhile(ctx, r.o.Leads, do)
}

// callWhile runs an operation (the argument "do") in a goroutine, and waits for its result. The operation is cancelled if ctx ends,
// if the condition "holds" becomes false, or if the target hangs.
//
// After a cancellation, callWhile waits no longer than the grace period, so the operation may still be running when callWhile returns.
// Further calls then fail with errBusy until that operation ends.
func (r *Runner) callWhile(ctx context.Context, holds func() bool, do func(context.Context) error) error {
	select {
	case r.slot <- struct{}{}:
	default:
		return errBusy
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	r.watchdog.Start()
	done := make(chan error, 1)
	go func() {
		err := contain.Call(ctx, func() error { return do(ctx) })
		<-r.slot
		done <- err
	}()
	ticker := time.NewTicker(destination.WatchEvery)
	defer ticker.Stop()
	for {
		select {
		case err := <-done:
			return destination.Cause(ctx, err)
		case <-ticker.C:
			if !holds() {
				cancel(errNotLeading)
			}
			if err := r.watchdog.Err(); err != nil {
				cancel(err)
			}
			if ctx.Err() == nil {
				continue
			}
		case <-ctx.Done():
		}
		select {
		case err := <-done:
			if err == nil {
				return nil
			}
		case <-time.After(destination.Grace):
		}
		return context.Cause(ctx)
	}
}

// trigger says why a step runs.
type trigger int

const (
	onSchedule trigger = iota // the pause has ended
	listNow                   // Refresh was called
	makeNow                   // MakeNow was called
)

// stepRequest asks Run for a step.
type stepRequest struct {
	trigger trigger
	done    chan struct{}
}

// Refresh makes the leader list the target now, and make a backup if one is due or has failed. It returns the Failure afterwards.
// The work goes on if ctx ends first.
func (r *Runner) Refresh(ctx context.Context) error { return r.requestStep(ctx, listNow) }

// MakeNow is like Refresh, but always makes a backup.
func (r *Runner) MakeNow(ctx context.Context) error { return r.requestStep(ctx, makeNow) }

// requestStep has Run make a step, and waits for its result.
func (r *Runner) requestStep(ctx context.Context, why trigger) error {
	request := stepRequest{why, make(chan struct{})}
	select {
	case r.requests <- request:
	case <-ctx.Done():
		return ctx.Err()
	}
	select {
	case <-request.done:
		return r.Failure()
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Failure returns the cause of Stats.Failed, or nil.
func (r *Runner) Failure() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.stats.Failed {
		return nil
	}
	return r.failure
}

// Settled reports whether the Runner has reviewed the target as the leader, and has neither findings nor a failure.
func (r *Runner) Settled() bool { return r.settled.Load() }

// Listed gets a signal after each listing of the leader, and the backup that may follow it. Unread signals count as one.
func (r *Runner) Listed() <-chan struct{} { return r.listed }

// Last returns Stats.Last and its age. A clock that goes back does not make the backup younger.
func (r *Runner) Last() (destination.Snapshot, time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.stats.Last, max(r.now().Sub(r.stats.Last.Time), time.Since(r.lastAt))
}

// LastMade returns the name and the SHA-256 of the last file that this Runner has stored.
func (r *Runner) LastMade() (name string, sum [sha256.Size]byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.made.Name(), r.made.sum
}

// noteLastTime is called with r.mu locked, before b becomes Stats.Last.
func (r *Runner) noteLastTime(b destination.Snapshot) {
	if b.Name() != r.stats.Last.Name() {
		r.lastAt = time.Now().Add(-max(r.now().Sub(b.Time), 0))
	}
}

// noteFutureDated remembers the backups that were dated in the future when they were first seen. When the clock reaches that date, such
// a backup would look new, although it may be of any age. ageUnknown deals with a clock that is not set.
func (r *Runner) noteFutureDated() {
	now, futureDated := r.now(), map[string]bool{}
	clockIsSet := !walltime.Unset(now.UnixMilli())
	for _, b := range r.have {
		name := b.Name()
		foundInFuture := clockIsSet && b.Time.After(now) && !r.verified[name]
		if foundInFuture || r.futureDated[name] {
			futureDated[name] = true
		}
	}
	r.futureDated = futureDated
}

// tolerance returns how far the clock may go back behind the last backup before another is made.
func (r *Runner) tolerance(now time.Time) time.Duration {
	const partOfInterval = 10
	next := r.o.Schedule.Next(now)
	return min(maxClockSkew, r.o.Schedule.Next(next).Sub(next).Abs()/partOfInterval)
}

package store

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file keeps a store that has gone back from giving out a revision twice. internal/lineage/README.md says why that matters.
//
// The other parts of a server tell a [Guard] what they know of other histories of the store. The Guard alone decides whether the
// revision must be raised. It knows no backup format, peer or flag.
//
//  1. A starting server asks each backup for its histories. Peers and files may add more at any time, through [Guard.Learn].
//  2. No write makes a revision while the server knows of a history that it has not compared with the store. See [Guard.Settle].
//  3. If [History.LostIn] finds a history lost, the store is raised above that history, and compacted.
//
// A Guard is safe for concurrent use.

// History is a history of the store that clients may have seen.
type History struct {
	// Name says where the history was found, such as "timeline 2 of the backup".
	Name string
	// Revision is the highest revision that the history is known to have reached.
	Revision int64
	// Lineage is nil if it is unknown.
	Lineage *lineage.Lineage
	// Lost is set if the store is known to lack revisions of the history.
	Lost bool
	// Outlasted is set if the backup shows that the store has gone on after a server could see this history.
	Outlasted bool
	// Unknown is set if the history stands for all that may have followed Revision. The raise then takes the floor from the clock.
	Unknown bool
}

// Evidence returns the histories that a store must be compared with. It must not wait for the network.
type Evidence func(context.Context, *mvcc.Index) []History

// EvidenceOf returns the evidence that consists of these histories.
func EvidenceOf(histories ...History) Evidence {
	return func(context.Context, *mvcc.Index) []History { return histories }
}

// LostIn reports whether the store must be raised above the history. An index that lags behind the store can make a history look lost.
func (h History) LostIn(ix *mvcc.Index) bool {
	switch {
	case h.Revision < ix.Raised():
		// An earlier raise has passed the history. So one loss makes one raise, however many servers learn of it, and however often they
		// restart.
		return false
	case h.Outlasted:
		// The history is a drill's or a clone's, and must not cost a healthy store its watches at each start. The exception is a history
		// that ends just ahead of the store, which would soon reach its revisions. Version 0.5 went on in spite of such a history.
		return h.Revision > ix.Rev && h.Revision-ix.Rev < lineage.UnattendedDistance/2
	}
	notReached := h.Revision > ix.Rev
	// The store may have passed the history's revisions since, and given them to other changes of keys.
	lacksChanges := ix.Lineage().LossTo(h.Lineage).Last > 0
	return h.Lost || notReached || lacksChanges
}

// settingsLostIn reports whether the store lacks changes of users, roles or quotas that the history has.
func (h History) settingsLostIn(ix *mvcc.Index) bool {
	return !h.Outlasted && h.Revision >= ix.Raised() && ix.Lineage().LossTo(h.Lineage).Settings
}

// loss is the result of a comparison. The zero value means that the store has not gone back.
type loss struct {
	// furthest is the lost history with the highest revision, or nil.
	furthest *History
	// settings is set if changes of users, roles or quotas are lost.
	settings bool
	// unknown is set if a lost history may have gone further than its revision.
	unknown bool
}

func lossIn(ctx context.Context, all []Evidence, ix *mvcc.Index) (l loss) {
	for _, evidence := range all {
		for _, h := range evidence(ctx, ix) {
			if h.LostIn(ix) && (l.furthest == nil || h.Revision > l.furthest.Revision) {
				l.furthest = &h
			}
			l.unknown = l.unknown || h.Unknown && h.LostIn(ix)
			l.settings = l.settings || h.settingsLostIn(ix)
		}
	}
	return l
}

// patience is how long clients wait for the backups at a start. A backup that is down must not keep the store from serving. A later
// answer counts all the same.
const patience = 2 * time.Second

// retry is the pause after a backup has not answered, or a raise has failed.
var retry = wait.Backoff{First: time.Second, Max: time.Minute}

// Raisable is the part of a store that a Guard uses.
type Raisable interface {
	Index() *mvcc.Index
	Linearizable(context.Context) (*mvcc.Index, error)
	HasLeader() bool
	Now() time.Time
	// Bump commits the request at the leader, and returns when Index has the result.
	Bump(context.Context, *mvcc.Bump) error
	// SkipTerms raises the Raft term by so much, if this server leads.
	SkipTerms(uint64)
	// Copies reports whether the store takes its revisions from another one. It then makes none of its own.
	Copies() bool
}

// Guard raises the revision of a store that has gone back.
type Guard struct {
	store   Raisable
	logger  *slog.Logger
	backups []*Backup
	// asked is closed when the clients need no longer wait for the backups.
	asked chan struct{}
	// learned wakes Run. Its capacity is 1.
	learned chan struct{}
	// comparing is held while pending is compared with the store.
	comparing turn

	mu      sync.Mutex
	pending []Evidence
	// hasPending repeats len(pending) > 0, so that a write takes no lock.
	hasPending atomic.Bool
}

// NewGuard returns a Guard. It holds all writes back until Run is called.
func NewGuard(store Raisable, logger *slog.Logger) *Guard {
	return &Guard{store: store, logger: logger, asked: make(chan struct{}), learned: make(chan struct{}, 1), comparing: make(turn, 1)}
}

// Learn has the evidence compared with the store before the next write. It does not block.
func (g *Guard) Learn(e Evidence) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.pending = append(g.pending, e)
	g.hasPending.Store(true)
	wait.Nudge(g.learned)
}

// Asked returns a channel that is closed when clients may be admitted: the backups have answered, or the patience has ended.
func (g *Guard) Asked() <-chan struct{} { return g.asked }

// Clear reports whether a write may go ahead without a call of Settle.
func (g *Guard) Clear() bool { return wait.Closed(g.asked) && !g.hasPending.Load() }

// Settle returns when a write may go ahead. Until the known histories are compared, the write could take a revision of a lost one.
func (g *Guard) Settle(ctx context.Context) error {
	select {
	case <-g.asked:
		return g.compare(ctx)
	case <-ctx.Done():
		return ctx.Err()
	}
}

// compare compares the store with all that was learned so far, and raises it if necessary.
func (g *Guard) compare(ctx context.Context) error {
	return g.comparing.with(ctx, func() error {
		g.mu.Lock()
		all := g.pending
		g.mu.Unlock()
		if err := g.raiseAbove(ctx, all); err != nil {
			return err
		}
		g.mu.Lock()
		defer g.mu.Unlock()
		g.pending = append([]Evidence(nil), g.pending[len(all):]...)
		g.hasPending.Store(len(g.pending) > 0)
		return nil
	})
}

// raiseAbove raises the store above each history of the evidence that is lost.
func (g *Guard) raiseAbove(ctx context.Context, all []Evidence) error {
	// The first comparison needs no leader. It is enough unless this server is behind, or the store has gone back.
	if lossIn(ctx, all, g.store.Index()) == (loss{}) {
		return nil
	}
	ix, err := g.store.Linearizable(ctx)
	if err != nil {
		return err
	}
	l := lossIn(ctx, all, ix)
	if l == (loss{}) || g.store.Copies() {
		return nil
	}
	lost := l.furthest
	if lost == nil {
		// Only users, roles or quotas were lost, and those take no revision. But the lost history may have had higher terms.
		g.store.SkipTerms(lineage.TermDistance)
		return nil
	}
	cause, known := lineage.CauseShown, max(ix.Rev, lost.Revision)
	if l.unknown {
		cause = lineage.CauseSuspected
	}
	if err := g.store.Bump(ctx, &mvcc.Bump{By: lineage.FirstRevision(cause, known, g.store.Now()) - known, Above: lost.Revision}); err != nil {
		return fmt.Errorf("raise the revision above %s: %w", lost.Name, err)
	}
	g.logger.Warn("the store has gone back, so its revision was raised and compacted. Clients that watch will list again",
		"lacks", lost.Name, "from", ix.Rev, "to", g.store.Index().Raised())
	return nil
}

// Run asks the backups, and compares what is learned, until ctx ends.
func (g *Guard) Run(ctx context.Context) error {
	g.ask(ctx)
	var failing logging.Reminder
	for failures := 0; ; {
		var again <-chan time.Time
		if err := g.compare(ctx); err == nil {
			failures = 0
		} else {
			failures++
			again = time.After(retry.Pause(failures))
			if failures > 1 && ctx.Err() == nil && g.store.HasLeader() && failing.Due(err.Error()) {
				g.logger.Warn("the store may have gone back, and this server cannot raise its revision yet", "error", err)
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-g.learned:
		case <-again:
		}
	}
}

// ask lists all backups, and admits the clients when each has been tried, or the patience has ended.
func (g *Guard) ask(ctx context.Context) {
	defer close(g.asked)
	brief, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	tried := make(chan struct{}, len(g.backups))
	for _, b := range g.backups {
		// Nothing waits for the end of this goroutine, because a share that hangs ignores ctx.
		go func() {
			defer contain.Catch(ctx)
			b.keepListing(ctx, tried)
		}()
	}
	for range g.backups {
		select {
		case <-tried:
		case <-brief.Done():
		}
	}
	_ = g.compare(brief) // Run tries again
}

// A turn is a lock whose wait a context can end. Its capacity is 1.
type turn chan struct{}

func (t turn) with(ctx context.Context, fn func() error) error {
	select {
	case t <- struct{}{}:
		defer func() { <-t }()
		return fn()
	case <-ctx.Done():
		return ctx.Err()
	}
}

// Backup is a backup that a server asks once, when it starts. It asks again only if the backup has vanished.
//
// A running store has not gone back, so a history that appears later is a clone's. If the server raised the store for it, two clones would
// outbid each other for ever.
type Backup struct {
	guard *Guard
	list  func(context.Context) (Evidence, error)

	listing turn
	listed  atomic.Bool
}

// AddBackup adds a backup, which the function lists. It must be called before Run.
func (g *Guard) AddBackup(list func(context.Context) (Evidence, error)) *Backup {
	b := &Backup{guard: g, list: list, listing: make(turn, 1)}
	g.backups = append(g.backups, b)
	return b
}

// Ask returns when the backup has been compared with the store. A part that has just reached the backup calls it, so that the raise
// need not wait for the Guard's next attempt.
func (b *Backup) Ask(ctx context.Context) error {
	if err := b.listOnce(ctx); err != nil {
		return err
	}
	return b.guard.compare(ctx)
}

// Forget makes the next Ask list the backup again. The first listing may have been of a directory whose share was not mounted yet.
func (b *Backup) Forget() { b.listed.Store(false) }

func (b *Backup) listOnce(ctx context.Context) error {
	return b.listing.with(ctx, func() error {
		if b.listed.Load() {
			return nil
		}
		evidence, err := b.list(ctx)
		if err == nil {
			b.listed.Store(true)
			b.guard.Learn(evidence)
		}
		return err
	})
}

// keepListing tries until the backup answers. It sends to tried after the first attempt. The backup's own conditions report its errors.
func (b *Backup) keepListing(ctx context.Context, tried chan<- struct{}) {
	err := b.listOnce(ctx)
	tried <- struct{}{}
	for failures := 1; err != nil && wait.Sleep(ctx, retry.Pause(failures)); failures++ {
		err = b.listOnce(ctx)
	}
}

package raise

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/lineage/headroom"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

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
		g.store.SkipTerms(headroom.Terms)
		return nil
	}
	cause, known := headroom.Shown, max(ix.Rev, lost.Revision)
	if l.unknown {
		cause = headroom.Suspected
	}
	if err := g.store.Bump(ctx, &mvcc.Bump{By: headroom.First(cause, known, g.store.Now()) - known, Above: lost.Revision}); err != nil {
		return fmt.Errorf("raise the revision above %s: %w", lost.Name, err)
	}
	g.logger.Warn("the store has gone back, so its revision was raised and compacted. Clients that watch will list again",
		"lacks", lost.Name, "from", ix.Rev, "to", g.store.Index().Raised())
	return nil
}

// Run asks the backups, and compares what is learned, until ctx ends.
func (g *Guard) Run(ctx context.Context) error {
	g.ask(ctx)
	var failing reminder.Reminder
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

package sqllog

import (
	"context"
	"errors"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// The patrol
//
// The patrol reads the whole log with its values, so that damage is found while backups still have the data. It bypasses the value
// cache, and is no hold of the scrubber. A driver that can heal an entry does so when the patrol reads it.
//
// A complete round has read, or listed as damaged, every entry that was in the log from the round's start to its end.
//
// A round begins at a random byte of the store, and wraps around. So a server that never runs long enough for a whole round
// still reads each entry sooner or later, and needs no record on the disk for that.

const (
	// patrolDelay is the time before the first round. It is also how often a server on a shared log looks whether it is the keeper.
	patrolDelay = 5 * time.Minute
	// patrolRate is the usual pace, in bytes per second. A row counts as rowCost bytes more than it has, and a scan as scanCost.
	patrolRate = 1 << 20
	rowCost    = 256
	scanCost   = 4 << 10
	// patrolSpan is the most positions that one scan covers.
	patrolSpan = 1 << 14
	// recheckEvery is the pause between two readings of the listed entries, and the pause while the log cannot be read at all.
	recheckEvery = time.Minute
)

// Patrol looks for damage in the log until ctx ends. It reads the whole log some minutes after the call, and then once in each interval.
// On a shared log only the keeper does that. An interval of 0 turns these rounds off.
//
// In any case Patrol reads the entries again that are known to be damaged, and forgets those that are healed or scrubbed.
func (s *Store) Patrol(ctx context.Context, interval time.Duration) error {
	s.damages.interval.Store(int64(interval))
	var rechecks sync.WaitGroup
	defer rechecks.Wait()
	ctx, stop := context.WithCancel(ctx)
	defer stop() // or a panic in a round would wait for the rechecks, and nobody would hear of it
	rechecks.Go(func() { defer contain.Catch(ctx); s.recheck(ctx) })
	delay := min(patrolDelay, interval)
	for pause := delay; interval > 0 && wait.Sleep(ctx, pause); {
		start := time.Now()
		if pause = delay; s.patrols() && s.round(ctx, interval) == nil {
			pause = interval - time.Since(start)
		}
	}
	<-ctx.Done()
	return nil
}

// patrols reports whether it is this server's job to patrol. The positions of a diverged log mean nothing to this server.
func (s *Store) patrols() bool {
	return (s.opts.Peers == nil || s.opts.Peers.Keeper()) && s.divergedErr() == nil
}

var errRelieved = errors.New("this server no longer patrols")

// round reads the log once. It fails only if ctx ends, or if this server no longer patrols.
func (s *Store) round(ctx context.Context, interval time.Duration) error {
	if u, ok := s.log.(drivers.Uncacher); ok {
		if err := u.Uncache(); err != nil {
			s.opts.Logger.Warn("the patrol may read the operating system's copy of the log instead of the disk", "error", err)
		}
	}
	start, unplaced := time.Now(), s.damages.unplaced.Load()
	ix, kept := s.Index(), s.RetentionStats()
	entries, bytes := ix.Versions()
	cost := bytes + kept.Bytes + (entries+kept.Entries)*rowCost + ix.End.Position/patrolSpan*scanCost
	// The cost is an estimate, so leave a fifth of the interval spare.
	p := patroller{store: s, pace: pace{rate: max(patrolRate, float64(cost)/(0.8*interval.Seconds()))}}
	first, end := s.randomPosition(), ix.End.Position
	if err := p.read(ctx, first, end); err != nil {
		return err
	}
	if err := p.read(ctx, 0, min(first, end)); err != nil {
		return err
	}
	s.damages.placed.Store(unplaced)
	s.damages.lastRound.Store(time.Now().Unix())
	s.opts.Logger.Info("the patrol has read the whole log", "entries", p.entries, "damaged", s.DamageStats().Damaged, "took", time.Since(start))
	return nil
}

// randomPosition returns the position before a random put. Each put is as likely as it is costly to read. A uniform choice among the
// positions would not do, because most of them may be scrubbed.
func (s *Store) randomPosition() (position int64) {
	total := int64(0)
	for _, v := range s.Index().Puts() {
		cost := int64(v.Size) + rowCost
		if total += cost; rand.Int64N(total) < cost {
			position = v.Position - 1
		}
	}
	return position
}

// pace slows reads down to a rate. It pauses for at least a second at a time, to wake the processor and the disk rarely.
type pace struct {
	rate float64 // bytes per second
	owed int
}

func (p *pace) due() bool { return float64(p.owed) >= p.rate }

// spend counts bytes, and pauses if that is due.
func (p *pace) spend(ctx context.Context, bytes int) error {
	if p.owed += bytes; !p.due() {
		return ctx.Err()
	}
	pause := time.Duration(float64(p.owed) / p.rate * float64(time.Second))
	p.owed = 0
	wait.Sleep(ctx, pause)
	return ctx.Err()
}

// patroller is the state of one round.
type patroller struct {
	store   *Store
	pace    pace
	entries int
	// locating is set for Store.Locate, which every server may call.
	locating bool
}

// read reads the positions in (after, upTo]. A failed scan does not say where the damage is. So read halves its scans until a single
// position fails, lists that position, and goes on behind it.
func (p *patroller) read(ctx context.Context, after, upTo int64) error {
	s := p.store
	for span := int64(patrolSpan); after < upTo; {
		if !s.patrols() && !p.locating || s.divergedErr() != nil {
			return errRelieved
		}
		to := min(after+span, upTo)
		reached, err := p.scan(ctx, after, to)
		after = reached
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case err == nil:
			span = min(2*span, patrolSpan)
		case !s.meansDamage(ctx, err):
			// The database is away. That is no damage, and the health checks report it.
			if !wait.Sleep(ctx, recheckEvery) {
				return ctx.Err()
			}
		case to-after > 1:
			span = (to - after) / 2
		case to > after:
			s.listUnreadable(to, err)
			after, span = to, 1
		}
	}
	return nil
}

// scan reads the positions in (after, upTo], until a pause is due, and lists the damaged values. It returns the position up to which it
// has read.
func (p *patroller) scan(ctx context.Context, after, upTo int64) (reached int64, err error) {
	if err := p.pace.spend(ctx, scanCost); err != nil {
		return after, err
	}
	var seen scanDamage
	err = p.store.log.Scan(ctx, drivers.ScanOptions{After: after, UpTo: upTo, Values: true, Damaged: true}, func(entries []drivers.Entry) error {
		bytes := 0
		for i := range entries {
			e := &entries[i]
			_ = seen.see(e, nil) // returns its second argument
			after, bytes = e.Position, bytes+len(e.Meta)+len(e.Value)+rowCost
		}
		p.entries += len(entries)
		if p.pace.owed += bytes; p.pace.due() {
			return errEnough // the pause comes between two scans
		}
		return nil
	})
	_ = p.store.settle(ctx, &seen) // fails only if a value was needed
	switch {
	case err == nil:
		return upTo, nil
	case errors.Is(err, errEnough):
		return after, nil
	}
	return after, err
}

// meansDamage reports whether the error of a scan concerns only a part of the log, as with a bad sector. An error of unknown cause does
// if the last entry can be read.
func (s *Store) meansDamage(ctx context.Context, failure error) bool {
	switch {
	case failure == nil, damage.WhollyUnreadable(failure), errors.Is(failure, drivers.ErrClosed):
		return false
	case errors.Is(failure, drivers.ErrCorrupt):
		return true
	}
	end := s.Index().End.Position
	err := s.log.Scan(ctx, drivers.ScanOptions{After: end - 1, UpTo: end}, func([]drivers.Entry) error { return nil })
	return err == nil || errors.Is(err, drivers.ErrCorrupt)
}

// listUnreadable lists a position at which a scan fails. A lost page has many positions in a row, so only the first of them is logged.
func (s *Store) listUnreadable(position int64, err error) {
	_, inRow := s.damages.list.Get(position - 1)
	added := s.damages.list.Add(position, damage.Value{})
	if added && (!inRow || s.damages.reminder.Due("damaged")) {
		s.opts.Logger.Error("an entry of the log cannot be read", "position", position, "error", err,
			"remedy", "the server may be unable to restart: copy what it still serves, then stop it and run keelson repair")
	}
	if _, listed := s.damages.list.Get(position); !listed {
		return // the list is full
	}
	if _, known := s.damages.unreadable.Swap(position, true); !known {
		s.damages.changed()
	}
}

// recheck reads the listed entries again and again, until ctx ends. Only a read takes an entry off the list. recheck sleeps while the
// list is empty.
func (s *Store) recheck(ctx context.Context) {
	list := s.damages.list
	for {
		if listed, _ := list.Counts(); listed == 0 {
			select {
			case <-list.Added():
			case <-ctx.Done():
				return
			}
		}
		if !wait.Sleep(ctx, recheckEvery) {
			return
		}
		p := pace{rate: patrolRate}
		for _, position := range list.Positions() {
			size, _ := s.Examine(ctx, position) // after an error the entry stays listed
			if p.spend(ctx, scanCost+size) != nil {
				return
			}
		}
	}
}

package memory

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// scanSlice is how many entries a scan passes to its callback at once.
const scanSlice = 256

var _ drivers.Log = (*Log)(nil)

// Log is one server's connection to a Database.
type Log struct {
	db     *Database
	closed chan struct{}
	once   sync.Once

	mu     sync.Mutex // guards the fields below
	faults map[Op][]Fault
	// The field "uncertain" is set when a write returns ErrUncertain, and is cleared by the next ReadIndex.
	// The function "late" runs the append that Fault.Late has delayed. It does so once, and concurrent callers wait for that.
	uncertain bool
	late      func()
	// "own" is the end of this log's last acknowledged append. "turn" is the right to append that this log got from Hold, or nil.
	own  drivers.End
	turn *turn
}

// Close ends the connection; the database stays.
func (l *Log) Close() error {
	l.once.Do(func() { close(l.closed) })
	return nil
}

func (l *Log) usable(ctx context.Context) error {
	if wait.Closed(l.closed) {
		return drivers.ErrClosed
	}
	return ctx.Err()
}

// Append implements drivers.Log.
func (l *Log) Append(ctx context.Context, after drivers.End, batch *drivers.Batch) error {
	if l.isUncertain() {
		return fmt.Errorf("append: %w", drivers.ErrUnresolved)
	}
	f, err := l.applyFault(ctx, OpAppend)
	if err != nil {
		if f.Late && errors.Is(err, drivers.ErrUncertain) {
			l.setLate(after, batch)
		}
		return l.noteUncertain(err)
	}
	end, err := l.takeTurn(ctx)
	if err != nil {
		return err
	}
	defer end()
	l.db.mu.Lock()
	err = l.db.appendLocked(after, batch)
	if err == nil && f.Err == nil {
		l.mu.Lock()
		l.own = l.db.endLocked()
		l.mu.Unlock()
	}
	l.db.mu.Unlock()
	if f.Err != nil {
		err = f.Err
	}
	return l.noteUncertain(err)
}

func (l *Log) isUncertain() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.uncertain
}

func (l *Log) noteUncertain(err error) error {
	if errors.Is(err, drivers.ErrUncertain) {
		l.mu.Lock()
		l.uncertain = true
		l.mu.Unlock()
	}
	return err
}

func (l *Log) setLate(after drivers.End, batch *drivers.Batch) {
	// Copy the batch, because the caller may change it after Append has returned.
	kept := *batch
	kept.Entries = make([]drivers.Entry, len(batch.Entries))
	for i, e := range batch.Entries {
		kept.Entries[i] = drivers.Entry{Kind: e.Kind, Meta: clone(e.Meta), Value: clone(e.Value)}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.late = sync.OnceFunc(func() {
		l.db.mu.Lock()
		defer l.db.mu.Unlock()
		// Ignore the error. A conflict is a valid outcome: another writer appended first.
		_ = l.db.appendLocked(after, &kept)
	})
}

// ReadIndex implements drivers.Log.
func (l *Log) ReadIndex(ctx context.Context) (drivers.Bounds, error) {
	f, err := l.applyFault(ctx, OpReadIndex)
	if err != nil {
		return drivers.Bounds{}, err
	}
	l.mu.Lock()
	late := l.late
	l.mu.Unlock()
	if late != nil {
		late()
	}
	if f.Err != nil {
		return drivers.Bounds{}, f.Err
	}
	l.mu.Lock()
	l.uncertain = false
	l.mu.Unlock()
	return l.db.Bounds(), nil
}

// Scan implements drivers.Log.
func (l *Log) Scan(ctx context.Context, opts drivers.ScanOptions, fn func([]drivers.Entry) error) error {
	f, err := l.applyFault(ctx, OpScan)
	if err != nil {
		return err
	}
	if end := l.db.Bounds().End.Position; opts.UpTo == 0 || opts.UpTo > end {
		opts.UpTo = end
	}
	for after := max(opts.After, 0); after < opts.UpTo; {
		if err := l.usable(ctx); err != nil {
			return err
		}
		entries, next, err := l.db.slice(after, opts)
		if err != nil {
			return err
		}
		if len(entries) > 0 {
			if err := fn(entries); err != nil {
				return err
			}
		}
		if next == after {
			break // nothing is left up to UpTo
		}
		after = next
	}
	return f.Err
}

// Follow implements drivers.Log.
func (l *Log) Follow(ctx context.Context, after drivers.End, fn func(*drivers.Batch) error) error {
	f, err := l.applyFault(ctx, OpFollow)
	if err != nil {
		return err
	}
	if f.Err != nil {
		return f.Err
	}
	for {
		batch, moved, err := l.next(after)
		if err != nil {
			return err
		}
		if batch != nil {
			if err := l.usable(ctx); err != nil {
				return err
			}
			after = drivers.End{Position: after.Position + int64(len(batch.Entries)), Batch: batch.ID}
			if err := fn(batch); err != nil {
				return err
			}
			continue
		}
		select {
		case <-moved:
		case <-ctx.Done():
			return ctx.Err()
		case <-l.closed:
			return drivers.ErrClosed
		}
	}
}

// next returns the batch that follows the given end, or nil. The returned channel is closed when the log next changes.
func (l *Log) next(after drivers.End) (*drivers.Batch, <-chan struct{}, error) {
	s := l.db
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.checkLocked(after); err != nil {
		return nil, nil, err
	}
	batch, err := s.batchLocked(after.Position)
	return batch, s.moved, err
}

// Values implements drivers.Log.
func (l *Log) Values(ctx context.Context, positions []int64, dst [][]byte) error {
	f, err := l.applyFault(ctx, OpValues)
	if err != nil {
		return err
	}
	if f.Err != nil {
		return f.Err
	}
	if len(dst) != len(positions) {
		return fmt.Errorf("values: %d positions but room for %d", len(positions), len(dst))
	}
	s := l.db
	s.mu.Lock()
	defer s.mu.Unlock()
	var damaged []int64
	for i, p := range positions {
		r := s.at(p)
		if r == nil {
			return fmt.Errorf("values: position %d: %w", p, drivers.ErrScrubbed)
		}
		switch r.damage {
		case BadMeta:
			return r.corrupt()
		case BadValue:
			dst[i], damaged = nil, append(damaged, p)
		default:
			dst[i] = clone(r.value)
		}
	}
	if len(damaged) > 0 {
		slices.Sort(damaged)
		return &drivers.DamagedValues{Positions: slices.Compact(damaged), Advice: advice}
	}
	return nil
}

// Scrub implements drivers.Log.
func (l *Log) Scrub(ctx context.Context, positions []int64) error {
	return l.scrub(ctx, func() error { return l.db.scrubLocked(positions) })
}

// scrub runs fn with the database locked. fn must remove the entries.
func (l *Log) scrub(ctx context.Context, fn func() error) error {
	if l.isUncertain() {
		return fmt.Errorf("scrub: %w", drivers.ErrUnresolved)
	}
	f, err := l.applyFault(ctx, OpScrub)
	if err != nil {
		return l.noteUncertain(err)
	}
	l.db.mu.Lock()
	err = fn()
	l.db.mu.Unlock()
	if f.Err != nil {
		err = f.Err
	}
	return l.noteUncertain(err)
}

var _ drivers.Shared = (*Log)(nil)

// Load implements drivers.Shared.
func (l *Log) Load(ctx context.Context, values bool, fn func([]drivers.Entry) error) (drivers.Bounds, error) {
	return l.load(ctx, drivers.ScanOptions{Values: values}, fn)
}

func (l *Log) load(ctx context.Context, opts drivers.ScanOptions, fn func([]drivers.Entry) error) (drivers.Bounds, error) {
	f, err := l.applyFault(ctx, OpScan)
	if err != nil {
		return drivers.Bounds{}, err
	}
	s := l.db
	s.mu.Lock()
	bounds := drivers.Bounds{End: s.endLocked(), Scrubbed: s.scrubbed}
	var entries []drivers.Entry
	for _, r := range s.records {
		if r.gone {
			continue
		}
		e, err := r.read(opts)
		if err != nil {
			s.mu.Unlock()
			return drivers.Bounds{}, err
		}
		entries = append(entries, e)
	}
	s.mu.Unlock()
	for part := range slices.Chunk(entries, scanSlice) {
		if err := l.usable(ctx); err != nil {
			return drivers.Bounds{}, err
		}
		if err := fn(part); err != nil {
			return drivers.Bounds{}, err
		}
	}
	return bounds, f.Err
}

// Epoch implements drivers.Shared. In this driver the result is never stale.
func (l *Log) Epoch() uint64 {
	l.db.mu.Lock()
	defer l.db.mu.Unlock()
	return l.db.epoch
}

// ScrubIn implements drivers.Shared.
func (l *Log) ScrubIn(ctx context.Context, epoch uint64, positions []int64) error {
	return l.scrub(ctx, func() error {
		if l.db.epoch != epoch {
			return fmt.Errorf("scrub in epoch %d: %w: it is %d", epoch, drivers.ErrEpoch, l.db.epoch)
		}
		return l.db.scrubLocked(positions)
	})
}

// turn is the sole right to append. Only one Log of a Database holds this right at a time.
type turn struct {
	log    *Log
	bounds drivers.Bounds
	once   sync.Once
}

// Hold implements drivers.Shared. Turns do not expire in this driver.
func (l *Log) Hold(ctx context.Context) (drivers.Turn, error) {
	if l.isUncertain() {
		return nil, drivers.ErrUnresolved
	}
	if _, err := l.applyFault(ctx, OpHold); err != nil {
		return nil, err
	}
	select {
	case l.db.turns <- struct{}{}:
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-l.closed:
		return nil, drivers.ErrClosed
	}
	t := &turn{log: l, bounds: l.db.Bounds()}
	l.mu.Lock()
	l.turn = t
	l.mu.Unlock()
	return t, nil
}

// Bounds implements drivers.Turn.
func (t *turn) Bounds() drivers.Bounds { return t.bounds }

// Release implements drivers.Turn.
func (t *turn) Release() {
	t.once.Do(func() {
		t.log.mu.Lock()
		t.log.turn = nil
		t.log.mu.Unlock()
		<-t.log.db.turns
	})
}

// takeTurn waits for the sole right to append, unless this log already has it from Hold. Call end() to give up that right.
func (l *Log) takeTurn(ctx context.Context) (end func(), err error) {
	l.mu.Lock()
	t := l.turn
	l.mu.Unlock()
	if t != nil {
		return t.Release, nil
	}
	select {
	case l.db.turns <- struct{}{}:
		return func() { <-l.db.turns }, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-l.closed:
		return nil, drivers.ErrClosed
	}
}

// Moved implements drivers.Shared.
func (l *Log) Moved(ctx context.Context, than drivers.End) error {
	for {
		l.db.mu.Lock()
		end, moved := l.db.endLocked(), l.db.moved
		l.db.mu.Unlock()
		l.mu.Lock()
		own := l.own
		l.mu.Unlock()
		if end != than && end != own {
			return l.usable(ctx)
		}
		select {
		case <-moved:
		case <-ctx.Done():
			return ctx.Err()
		case <-l.closed:
			return drivers.ErrClosed
		}
	}
}

// present is the record of a server that has called Announce.
type present struct {
	drivers.Server
	since, seen time.Time
}

// Announce implements drivers.Shared. It uses the process's clock.
func (l *Log) Announce(ctx context.Context, self drivers.Server) ([]drivers.Server, error) {
	if _, err := l.applyFault(ctx, OpAnnounce); err != nil {
		return nil, err
	}
	s := l.db
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	at := slices.IndexFunc(s.servers, func(p present) bool { return p.ID == self.ID })
	switch {
	case self.Leaving:
		if at >= 0 && s.servers[at].Instance == self.Instance {
			s.servers = slices.Delete(s.servers, at, at+1)
		}
	case at < 0:
		s.servers = append(s.servers, present{self, now, now})
	case s.servers[at].Instance == self.Instance:
		s.servers[at] = present{self, s.servers[at].since, now}
	default:
		s.servers[at] = present{self, now, now}
	}
	slices.SortStableFunc(s.servers, func(a, b present) int { return a.since.Compare(b.since) })
	var alive []drivers.Server
	for _, p := range s.servers {
		if now.Sub(p.seen) < drivers.PresenceTTL {
			alive = append(alive, p.Server)
		}
	}
	return alive, nil
}

// Op names the method of Log that a fault applies to.
type Op int

// The methods that can be made to fail.
const (
	OpAppend Op = iota
	OpReadIndex
	OpScan
	OpFollow
	OpValues
	OpScrub
	OpHold
	OpAnnounce
)

// Fault changes the behaviour of one call. All fields are optional. They take effect in the order in which they are declared.
type Fault struct {
	// Entered is closed when the call begins.
	Entered chan<- struct{}
	// If Hold is set, the call blocks until this channel is closed. If the context ends first, the call fails without effect.
	Hold <-chan struct{}
	// The function Before runs just before the call does its work. For example, it can append another batch to cause a conflict.
	Before func()
	// If Apply is set, the call does its work and still returns Err. With ErrUncertain, this simulates a lost response.
	// Apply is ignored if Err is nil. Do not set it for OpFollow, OpValues, OpHold or OpAnnounce, which do not support it.
	Apply bool
	// Late delays an append until the next ReadIndex, like a COMMIT that arrives after the connection broke. The delayed append may
	// get a conflict. Set Err to ErrUncertain, and do not set Apply.
	Late bool
	// Err replaces the call's result. For Append, Err must be an error of package drivers.
	Err error
}

// Inject queues a fault for a method. Each call of the method consumes one fault.
func (l *Log) Inject(op Op, f Fault) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.faults == nil {
		l.faults = make(map[Op][]Fault)
	}
	l.faults[op] = append(l.faults[op], f)
}

// Pending returns the number of faults that are queued for the method.
func (l *Log) Pending(op Op) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.faults[op])
}

func (l *Log) takeFault(op Op) Fault {
	l.mu.Lock()
	defer l.mu.Unlock()
	queue := l.faults[op]
	if len(queue) == 0 {
		return Fault{}
	}
	l.faults[op] = queue[1:]
	return queue[0]
}

// applyFault dequeues the next fault for op, and handles Entered, Hold and Before. It returns the fault's Err unless Apply is set.
func (l *Log) applyFault(ctx context.Context, op Op) (Fault, error) {
	f := l.takeFault(op)
	if f.Entered != nil {
		close(f.Entered)
	}
	if f.Hold != nil {
		select {
		case <-f.Hold:
		case <-ctx.Done():
			return f, ctx.Err()
		case <-l.closed:
		}
	}
	if f.Before != nil {
		f.Before()
	}
	if err := l.usable(ctx); err != nil {
		return f, err
	}
	if f.Err != nil && !f.Apply {
		return f, f.Err
	}
	return f, nil
}

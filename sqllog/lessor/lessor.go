// Package lessor tracks when leases expire. The log and the index hold the leases and their keys. The deadlines exist only in this
// package's memory, and use the monotonic clock. A lease goes through these steps:
//
//  1. Grant. The store calls Lessor.Changed, which sets the deadline.
//  2. Checkpoint. Lessor.Run periodically writes the remaining time to the log, unless a client keeps the lease alive. A restarted
//     server or a new leader continues from the checkpoint, or from the full TTL if there is no checkpoint. Downtime does not count,
//     except after Lessor.Rest.
//  3. Renewal. Lessor.Renew moves the deadline, and usually writes nothing. If the lease has a checkpoint, Renew writes the full TTL to
//     the log before it answers. Renew does the same if a checkpoint may still be on its way to the log.
//  4. Expiry. At the deadline, Lessor.Run revokes the lease with an ordinary request through the log.
//
// With Raft, only the leader runs the countdown of the leases. With a shared log, every server runs it, and every renewal
// goes through the log. An expiry request carries its Raft term and the position of the lease's last entry. The store
// refuses the request if either has changed.
package lessor

import (
	"container/heap"
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Committer is the part of sqllog.Store that the lessor uses.
type Committer interface {
	Index() *mvcc.Index
	Do(ctx context.Context, request any, size int) (any, error)
	Linearizable(ctx context.Context) (*mvcc.Index, error)
}

// Options configures a Lessor.
type Options struct {
	// Logger receives messages for operators. Required.
	Logger *slog.Logger
	// Keeper must be set if the log is shared. The function reports whether this server is the keeper: the one server that writes
	// checkpoints and expires leases on time. The other servers expire a lease a moment later, if the lease still exists.
	Keeper func() bool
	// Polled returns when a shared log last answered, which saves the lessor's periodic query. The zero time asks for that query. Optional.
	Polled func() time.Time
	// Leadership returns the term, and whether this server is the leader. The countdown of the leases starts at Promote, and
	// ends when this server is no longer the leader of that term. Leave the field nil if the servers elect no leader. This
	// server then acts as the leader of term 0.
	Leadership func() (term uint64, leads bool)
	// Stalled returns a channel that is closed while this server is stalled. A server stalls, for example, when its disk hangs. It then
	// cannot learn of a new leader. Optional.
	Stalled func() <-chan struct{}
	// Frozen makes the leases stand still: each keeps the time that the log has for it, and none expires. It needs Keeper.
	Frozen bool
}

const (
	checkpointEvery = 5 * time.Second
	retryAfter      = time.Second // the wait after a failed revocation
	revokesAtOnce   = 64
	maxPerRound     = 1000 // leases checkpointed or revoked in one round

	// For a shared log:
	pingEvery      = time.Second     // how often Run checks whether the log is reachable
	minOutage      = 2 * time.Second // if the log does not answer for longer than this, leases are extended
	nonKeeperDelay = time.Second     // how much later than the keeper the other servers expire a lease
)

// Lessor holds the deadlines of all leases.
type Lessor struct {
	opts       Options
	store      Committer
	wake       chan struct{} // signals Run that the earliest deadline may have changed
	lastAnswer time.Time     // when the log last answered; only Run uses it
	readOnly   bool          // a shared log has refused a revocation as read-only; only Run uses it
	ran        atomic.Bool   // Run has been called

	mu     sync.Mutex
	leases map[int64]*lease
	queue  queue
	// Lessor.idle is set while another server counts down the leases. Lessor.term is the term of this server's latest countdown.
	idle bool
	term uint64
	// standby is set while the store is a standby. Its source counts the leases down.
	standby bool
	// termEnded is closed when this server stops counting down. Blocked renewals then fail, so they can be sent to the new leader.
	termEnded chan struct{}
}

// lease is the deadline of one lease. Guarded by Lessor.mu.
type lease struct {
	id       int64
	grant    int64 // mvcc.Lease.Grant
	entry    int64 // mvcc.Lease.Entry
	renewal  int64 // mvcc.Lease.Renewal
	ttl      time.Duration
	deadline time.Time
	recorded time.Duration // the remaining time according to the log; a restart continues from it
	renewed  bool
	expiring bool // being revoked: it cannot be renewed any more
	gone     chan struct{}
	// recording is set while a checkpoint of this lease is being written, and is nil otherwise. It is closed when the write ends.
	recording <-chan struct{}
	// doubtful is the latest checkpoint request for this lease that returned an error. That checkpoint may still reach the log, but
	// cannot overtake a later request. So the next renewal can override the checkpoint by writing the full TTL.
	// A renewal or a new term resets this field.
	doubtful *mvcc.Checkpoint
	at       int // the index in the queue
}

// New returns a lessor. Call Attach before any other method.
func New(opts Options) *Lessor {
	return &Lessor{opts: opts, wake: make(chan struct{}, 1), leases: make(map[int64]*lease), termEnded: make(chan struct{})}
}

// Attach sets the store, and starts the countdown of the existing leases.
func (l *Lessor) Attach(store Committer) {
	l.store = store
	l.Reloaded(store.Index())
}

// Reloaded updates the lessor to match all leases in ix.
func (l *Lessor) Reloaded(ix *mvcc.Index) {
	var ids []int64
	for le := range ix.Leases() {
		ids = append(ids, le.ID)
	}
	l.mu.Lock()
	for id := range l.leases {
		if ix.Lease(id) == nil {
			ids = append(ids, id)
		}
	}
	l.mu.Unlock()
	l.Changed(ix, ids)
}

// Promote starts the countdown when this server becomes the leader. Each lease restarts from its checkpoint or its full TTL. Old deadlines
// are dropped, because other leaders may have renewed leases. Promote does nothing if the countdown is already running in this term.
func (l *Lessor) Promote(term uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.idle && l.term == term {
		return
	}
	l.endTerm()
	l.idle, l.term = false, term
	now := time.Now()
	for _, le := range l.leases {
		// It is safe to clear le.doubtful. That checkpoint belongs to an earlier term, so the store ignores it.
		le.deadline, le.renewed, le.expiring, le.doubtful = now.Add(le.recorded), false, false, nil
	}
	heap.Init(&l.queue)
	l.signal()
}

// Demote stops the countdown on this server.
func (l *Lessor) Demote() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.idle {
		l.idle = true
		l.endTerm()
	}
}

// endTerm wakes the renewals that wait for a revocation. The caller must hold mu.
func (l *Lessor) endTerm() {
	close(l.termEnded)
	l.termEnded = make(chan struct{})
}

// Counting reports whether this server is counting down leases.
func (l *Lessor) Counting() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.countingLocked()
}

// countingLocked implements Counting. The caller must hold mu. Both l.idle and Options.Leadership are checked, because l.idle may be stale.
// Demote sets l.idle, but that call can come late. If the leadership was lost only briefly, the call might never come.
func (l *Lessor) countingLocked() bool {
	if l.idle || l.standby {
		return false
	}
	if l.opts.Leadership == nil {
		return true
	}
	term, leads := l.opts.Leadership()
	return leads && term == l.term
}

func (l *Lessor) shared() bool { return l.opts.Keeper != nil }

// Changed is called with the IDs of leases that were granted, renewed, checkpointed or revoked. It must also be called when
// the store's standby record has changed.
func (l *Lessor) Changed(ix *mvcc.Index, ids []int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.standby = ix.Standby().Active()
	for _, id := range ids {
		le, known := l.leases[id]
		granted := ix.Lease(id)
		if known && (granted == nil || granted.Grant != le.grant || seconds(granted.TTL) != le.ttl) {
			// Forget the revoked lease. If the same commit granted a new lease with this ID, the switch below adds the new lease.
			// It does the same for a lease whose TTL a standby has corrected.
			heap.Remove(&l.queue, le.at)
			delete(l.leases, id)
			close(le.gone)
			known = false
		}
		switch {
		case granted == nil:
		case known:
			renewed := granted.Renewal() != le.renewal
			le.recorded, le.entry, le.renewal = recordedTTL(granted), granted.Entry(), granted.Renewal()
			if renewed {
				// The store refuses an expiry request that was made before the renewal, so the lease is no longer expiring. A checkpoint
				// may have followed the renewal, so the new deadline uses le.recorded instead of the full TTL.
				le.renewed, le.expiring = true, false
				if deadline := time.Now().Add(le.recorded); deadline.After(le.deadline) {
					le.deadline = deadline
					heap.Fix(&l.queue, le.at)
				}
			}
		default:
			le = &lease{id: id, grant: granted.Grant, entry: granted.Entry(), renewal: granted.Renewal(), ttl: seconds(granted.TTL), recorded: recordedTTL(granted), gone: make(chan struct{})}
			le.deadline = time.Now().Add(le.recorded)
			l.leases[id] = le
			heap.Push(&l.queue, le)
		}
	}
	l.signal()
}

// recordedTTL returns the remaining time of a lease according to the log.
func recordedTTL(le *mvcc.Lease) time.Duration {
	if le.Remaining > 0 {
		return seconds(le.Remaining)
	}
	return seconds(le.TTL)
}

// seconds converts a TTL to a Duration without overflow. etcd allows TTLs of up to 285 years.
func seconds(n int64) time.Duration {
	return time.Duration(min(n, int64(1<<63-1)/int64(time.Second))) * time.Second
}

func (l *Lessor) signal() {
	select {
	case l.wake <- struct{}{}:
	default:
	}
}

// setDeadline moves the deadline of a lease. The caller must hold mu.
func (l *Lessor) setDeadline(le *lease, deadline time.Time) {
	if deadline.Before(le.deadline) { // otherwise Run's timer fires early enough
		l.signal()
	}
	le.deadline = deadline
	if l.leases[le.id] == le {
		heap.Fix(&l.queue, le.at)
	}
}

// Remaining returns the remaining time of a lease. ok is false if the lease does not exist.
func (l *Lessor) Remaining(id int64) (left time.Duration, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	le, ok := l.leases[id]
	if !ok {
		return 0, false
	}
	if l.opts.Frozen {
		return le.recorded, true
	}
	return time.Until(le.deadline), true
}

// ByDeadline returns the known leases among ids, earliest deadline first.
func (l *Lessor) ByDeadline(ids []int64) []int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	ids = slices.DeleteFunc(slices.Clone(ids), func(id int64) bool { return l.leases[id] == nil })
	slices.SortFunc(ids, func(a, b int64) int { return l.leases[a].deadline.Compare(l.leases[b].deadline) })
	return ids
}

// Run revokes expired leases and checkpoints the others, until ctx ends. Call Lessor.Stop to write a final checkpoint.
func (l *Lessor) Run(ctx context.Context) error {
	if l.opts.Frozen {
		<-ctx.Done()
		return nil
	}
	l.ran.Store(true)
	checkpoints := time.Tick(checkpointEvery)
	var ping <-chan time.Time
	if l.shared() {
		ping = time.Tick(pingEvery)
	}
	timer := time.NewTimer(0)
	defer timer.Stop()
	l.lastAnswer = time.Now()
	for {
		tick := checkpoints
		if l.count() == 0 {
			tick = nil // a ticker that nobody waits for wakes no processor
		}
		select {
		case <-ctx.Done():
			return nil
		case <-tick:
			if l.keeper() {
				l.checkpoint(ctx, false)
			}
		case <-ping:
			if !l.polled() {
				l.ping(ctx)
			}
			continue
		case <-l.wake:
		case <-timer.C:
		}
		if err := l.expire(ctx); err != nil && ctx.Err() == nil {
			if !l.store.Index().Fenced() {
				l.opts.Logger.Warn("expired leases could not be revoked, trying again", "error", err)
			}
			timer.Reset(retryAfter)
			continue
		}
		if next, ok := l.next(); ok {
			timer.Reset(time.Until(next))
		}
	}
}

func (l *Lessor) keeper() bool { return l.Counting() && (!l.shared() || l.opts.Keeper()) }

// polled is like ping, but takes the answer from Options.Polled. It returns false if there is none.
func (l *Lessor) polled() bool {
	if l.opts.Polled == nil || l.count() == 0 {
		return false
	}
	at := l.opts.Polled()
	if at.After(l.lastAnswer) {
		l.answered(at)
	}
	return !at.IsZero()
}

// ping checks that the log is reachable. After an outage, all leases are extended by the lost time, because clients could not renew.
func (l *Lessor) ping(ctx context.Context) error {
	if l.count() == 0 {
		l.lastAnswer = time.Now()
		return nil
	}
	if _, err := l.store.Linearizable(ctx); err != nil {
		return err
	}
	l.answered(time.Now())
	return nil
}

func (l *Lessor) answered(at time.Time) {
	if gap := at.Sub(l.lastAnswer); gap > minOutage {
		l.postpone(gap)
	}
	l.lastAnswer = at
}

func (l *Lessor) count() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.leases)
}

// postpone delays all deadlines by the same amount. Their order does not change, so the heap stays valid.
func (l *Lessor) postpone(by time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, le := range l.leases {
		le.deadline = le.deadline.Add(by)
	}
}

// expire revokes the leases whose time is up. If a revocation arrives only in a later Raft term, the store refuses it.
func (l *Lessor) expire(ctx context.Context) error {
	if err := l.refuseRest(ctx); err != nil {
		return err
	}
	if l.shared() && l.due() {
		if err := l.ping(ctx); err != nil {
			return err
		}
	}
	if l.readOnly {
		if _, err := l.store.Do(ctx, &mvcc.Barrier{}, 0); err != nil {
			return err
		}
		l.restart()
	}
	err := l.revoke(ctx, l.expired())
	l.readOnly = l.shared() && errors.Is(err, drivers.ErrReadOnly)
	return err
}

// restart gives each lease its whole TTL, when a read-only log takes writes again. Clients could not renew for an unknown time, and
// their leases would otherwise all expire now.
func (l *Lessor) restart() {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	for _, le := range l.leases {
		le.deadline, le.expiring = now.Add(le.ttl), false
	}
	heap.Init(&l.queue)
}

func (l *Lessor) revoke(ctx context.Context, due []*mvcc.Expire) error {
	var g errgroup.Group
	g.SetLimit(revokesAtOnce)
	for _, request := range due {
		g.Go(func() error {
			defer contain.Catch(ctx)
			_, err := l.store.Do(ctx, request, 0)
			if errors.Is(err, mvcc.ErrLeaseNotFound) {
				return nil
			}
			return err
		})
	}
	return g.Wait()
}

// expiryDelay returns how long after a deadline this server revokes the lease.
func (l *Lessor) expiryDelay() time.Duration {
	if l.keeper() {
		return 0
	}
	return nonKeeperDelay
}

// next returns the time of the next revocation.
func (l *Lessor) next() (time.Time, bool) {
	delay := l.expiryDelay()
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.queue) == 0 || !l.countingLocked() {
		return time.Time{}, false
	}
	return l.queue[0].deadline.Add(delay), true
}

func (l *Lessor) due() bool {
	next, ok := l.next()
	return ok && !next.After(time.Now())
}

// expired marks the overdue leases as expiring. It returns the requests that revoke them.
func (l *Lessor) expired() []*mvcc.Expire { return l.expiredBy(time.Now().Add(-l.expiryDelay())) }

// expiredBy is like expired, for the deadlines up to a given time.
func (l *Lessor) expiredBy(now time.Time) (due []*mvcc.Expire) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.countingLocked() {
		return nil
	}
	l.queue.before(now, 0, func(le *lease) bool {
		le.expiring = true
		due = append(due, &mvcc.Expire{ID: le.id, Entry: le.entry, Term: l.term})
		return len(due) < maxPerRound
	})
	return due
}

// Stop writes the remaining times of the leases to the log. It skips a lease that is about to expire, or whose recorded time is correct
// to within a second. Call Stop before the store stops. On a shared log, only one server writes these times (see Options.Keeper).
func (l *Lessor) Stop(ctx context.Context) {
	if l.ran.Load() {
		if err := l.refuseRest(ctx); err != nil {
			l.opts.Logger.Warn("leases may run on while this server is stopped", "error", err)
		}
	}
	if l.keeper() && !l.opts.Frozen {
		l.checkpoint(ctx, true)
	}
}

// checkpoint writes the remaining time of leases to the log. A lease is skipped if its remaining time is still close to the time
// last written. If the parameter "all" is false, the leases that clients keep alive are skipped too.
func (l *Lessor) checkpoint(ctx context.Context, all bool) {
	if err := l.record(ctx, all); err != nil {
		l.opts.Logger.Warn("the remaining time of leases could not be saved", "error", err)
	}
}

// record is like checkpoint, but returns the error.
func (l *Lessor) record(ctx context.Context, all bool) error {
	for {
		done := make(chan struct{})
		c := l.beginCheckpoint(all, done)
		if len(c.Leases) == 0 {
			return nil
		}
		_, err := l.store.Do(ctx, c, 0)
		l.finishCheckpoint(c, done, err)
		if err != nil {
			return err
		}
	}
}

// finishCheckpoint wakes the renewals that wait for the checkpoint c. A failed checkpoint may still reach the log, so it is
// remembered in lease.doubtful.
func (l *Lessor) finishCheckpoint(c *mvcc.Checkpoint, done chan struct{}, err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	close(done)
	for _, r := range c.Leases {
		le, ok := l.leases[r.ID]
		if !ok {
			continue
		}
		le.recording = nil
		if err != nil && le.grant == r.Grant && l.term == c.Term {
			le.doubtful = c
		}
	}
}

// beginCheckpoint builds the next checkpoint request. Renewals of its leases wait until the given channel is closed.
func (l *Lessor) beginCheckpoint(all bool, done <-chan struct{}) *mvcc.Checkpoint {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	c := &mvcc.Checkpoint{Term: l.term}
	if !l.countingLocked() { // the store would ignore it, and record would send it again without end
		return c
	}
	for _, le := range l.leases {
		left := le.deadline.Sub(now)
		drift := max(time.Second, le.ttl/20)
		switch {
		case all:
			drift = time.Second
		case le.renewed && left > le.ttl/2:
			continue
		}
		if le.expiring || left < time.Second || le.recorded-left < drift {
			continue
		}
		le.recording = done
		// Round up, so that no lease ends earlier than promised.
		c.Leases = append(c.Leases, mvcc.Remaining{ID: le.id, Grant: le.grant, Entry: le.entry, Remaining: int64((left + time.Second - 1) / time.Second)})
		if len(c.Leases) == maxPerRound {
			break
		}
	}
	return c
}

// queue orders leases by deadline.
type queue []*lease

func (q queue) Len() int           { return len(q) }
func (q queue) Less(i, j int) bool { return q[i].deadline.Before(q[j].deadline) }
func (q queue) Swap(i, j int) {
	q[i], q[j] = q[j], q[i]
	q[i].at, q[j].at = i, j
}

// Push implements heap.Interface.
func (q *queue) Push(x any) {
	le := x.(*lease)
	le.at = len(*q)
	*q = append(*q, le)
}

// Pop implements heap.Interface.
func (q *queue) Pop() any {
	old := *q
	le := old[len(old)-1]
	old[len(old)-1] = nil
	*q = old[:len(old)-1]
	return le
}

// before calls fn for each overdue lease in the heap's subtree with root i. It stops when fn returns false.
func (q queue) before(now time.Time, i int, fn func(*lease) bool) bool {
	if i >= len(q) || q[i].deadline.After(now) {
		return true
	}
	return fn(q[i]) && q.before(now, 2*i+1, fn) && q.before(now, 2*i+2, fn)
}

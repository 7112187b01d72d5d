package postgres

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
)

const (
	// sliceSQL reads up to $2 rows after position $1. It stops early, after the row at which the total size reaches $3 bytes. There is
	// no upper bound on the position, so that the planner uses the primary key. octet_length is cheap, because it does not read the
	// value.
	sliceSQL = `SELECT ` + rowColumns + `, value FROM (
	SELECT *, sum(octet_length(meta) + octet_length(value)) OVER (ORDER BY position) - octet_length(meta) - octet_length(value) AS before
	FROM (SELECT * FROM {schema}.log WHERE position > $1 ORDER BY position LIMIT $2) rows
) slice WHERE before < $3 ORDER BY position`
)

// These limits bound one read of entries with their values.
const (
	sliceRows  = 2000
	sliceBytes = 2 << 20
)

// headQuery reads the log's bounds. If the field "entries" is set, the query also reads the entries after known.Position.
type headQuery struct {
	log     *Log
	entries bool
	known   drivers.End // the query reads the entries that follow this end; usually tailCache.tailEnd
	version uint64      // tailCache.version when the query was created

	view   view // it has no ledger
	bounds drivers.Bounds
	// The field "follows" is set if q.known is still valid, and the rows after it are intact. q.known is valid if the row at
	// known.Position is the last row of the batch known.Batch.
	follows bool
	rows    collector
	// unreadable is set if the database has refused to read the entries. The query then reads only the bounds.
	unreadable bool
}

// newHeadQuery returns a query that starts after the last cached batch.
func (l *Log) newHeadQuery(entries bool) *headQuery {
	q := &headQuery{log: l, entries: entries}
	q.known, q.version = l.cache.snapshot()
	return q
}

// run sends the given statements and then the query, in one round trip.
func (q *headQuery) run(ctx context.Context, c *pgconn.PgConn, before ...statement) error {
	l := q.log
	statements := before
	check, slice := -1, -1
	if q.entries && !q.unreadable {
		// Read the rows first, and the scrub mark after them. Then any hole among the rows is at or below that mark.
		check, slice = len(statements), len(statements)+1
		statements = append(statements, l.checkStatement(q.known), l.sliceStatement(q.known.Position))
	}
	head := len(statements)
	statements = append(statements, statement{sql: l.sql.head})
	q.follows = q.known.Position == 0 && !q.unreadable
	q.rows, q.view = collector{last: q.known.Position}, view{}
	var rows []row
	_, err := pipeline(ctx, c, statements, func(i int, values [][]byte) error {
		switch i {
		case check:
			r := decodeRow(values)
			q.follows = r.closes && r.batch == q.known.Batch
		case slice:
			rows = append(rows, decodeRow(values))
		case head:
			return q.view.decode(values)
		}
		return nil
	})
	if unreadable(err) && q.entries && !q.unreadable {
		rollBack(ctx, c)
		q.unreadable = true
		return q.run(ctx, c, before...)
	}
	if err != nil {
		return err
	}
	// These statements may have seen different states, so a hole or a row without checksums proves no damage. Follow finds that out.
	if q.rows.add(l, q.view.head, rows) != nil {
		q.follows = false
	}
	q.bounds = q.view.bounds()
	return l.verify(&q.view)
}

func (l *Log) checkStatement(at drivers.End) statement {
	return statement{l.sql.check, []param{int8Param(at.Position)}}
}

func (l *Log) sliceStatement(after int64) statement {
	return statement{l.sql.slice, []param{int8Param(after), int8Param(sliceRows), int8Param(sliceBytes)}}
}

// publish stores the result in the cache, and wakes the waiting Follow calls.
func (q *headQuery) publish() {
	l := q.log
	l.answeredAt.Store(int64(time.Since(l.opened)))
	l.fence.Store(q.view.fence)
	if h := q.view.head; h != *l.head.Load() {
		l.head.Store(&h)
	}
	var batches []*drivers.Batch
	// Cache the batches only if they directly follow q.known. They must also be above the scrub mark, because entries at or below the
	// mark may be missing.
	if q.entries && q.follows && q.bounds.Scrubbed <= q.known.Position {
		batches = q.rows.batches
	}
	if len(batches) > 0 {
		l.newsAt.Store(int64(time.Since(l.opened)))
	}
	l.cache.update(q, batches)
}

// ReadIndex implements drivers.Log. Its callers share queries.
func (l *Log) ReadIndex(ctx context.Context) (drivers.Bounds, error) {
	if err := l.begin(ctx); err != nil {
		return drivers.Bounds{}, fmt.Errorf("read index: %w", err)
	}
	defer l.end()
	q := l.endQueries.join(l)
	select {
	case <-q.done:
	case <-ctx.Done():
		return drivers.Bounds{}, fmt.Errorf("read index: %w", ctx.Err())
	case <-l.closed:
		return drivers.Bounds{}, fmt.Errorf("read index: %w", drivers.ErrClosed)
	}
	if q.err != nil {
		return drivers.Bounds{}, fmt.Errorf("read index: %w", classify(q.err))
	}
	return q.bounds, nil
}

// readBounds resolves any uncertain write, and reads the log's bounds. It also caches new entries from other servers.
func (l *Log) readBounds(ctx context.Context) (bounds drivers.Bounds, err error) {
	in := laneQuick
	if l.unresolved.Load() != 0 {
		in = laneWrites
	}
	err = l.exchangeIn(ctx, in, func(ctx context.Context, c *pgconn.PgConn) error {
		if l.unresolved.Load() != 0 {
			if err := l.resolve(ctx, c); err != nil {
				return err
			}
		}
		q, start := l.newHeadQuery(l.expectsNews()), time.Now()
		if err := q.run(ctx, c); err != nil {
			return err
		}
		l.pace.Trip(time.Since(start))
		q.publish()
		bounds = q.bounds
		if l.frozen != nil {
			return nil // read no entries, because an unreadable one would end the snapshot
		}
		news := l.cache.lacks(q.bounds.End)
		l.busy.Store(news || len(q.rows.batches) > 0)
		if !news || q.entries || l.mayBeOwn(bounds.End) {
			return nil
		}
		more := l.newHeadQuery(true)
		if err := more.run(ctx, c); err != nil {
			return err
		}
		more.publish()
		return nil
	})
	return bounds, err
}

// mayBeOwn reports whether an end may be that of this log's running append. Entries of other servers must be read with the bounds.
// Otherwise the store would read them while it waits for a turn, and that turn may take the last session of a pooler.
func (l *Log) mayBeOwn(end drivers.End) bool {
	id := l.lastAppend.Load()
	return id != nil && *id == end.Batch || l.currentStream() != nil
}

// expectsNews reports whether a query for the bounds should also ask for new entries. That costs less than a second round trip to a
// distant database. While appends are in flight, the new entries are this log's own.
func (l *Log) expectsNews() bool {
	recent := time.Since(l.opened)-time.Duration(l.newsAt.Load()) < time.Second
	if l.currentStream() != nil {
		return false
	}
	return l.busy.Load() || recent && l.pace.Reads().Depth > 1 || l.cache.lacks(l.cache.knownEnd())
}

// resolve settles the outcome of all uncertain writes. It durably increments the fence in the head row, so that none of these writes can
// take effect later. If an uncertain write did commit, the increment also makes it durable: a synchronous standby that
// confirms the increment has received all earlier commits too.
func (l *Log) resolve(ctx context.Context, c *pgconn.PgConn) error {
	defer l.watchLockHolder(ctx, c)()
	doubt := l.unresolved.Load()
	takeWarning(c)
	_, err := pipeline(ctx, c, []statement{{sql: beginUpkeepSQL}, {sql: l.sql.fence}, {sql: commitSQL}}, nil)
	if err != nil {
		return fmt.Errorf("find the outcome of a write: %w", err)
	}
	if w := takeWarning(c); w != "" {
		return fmt.Errorf("find the outcome of a write: warning from the database: %s", w)
	}
	// Clear l.unresolved, unless another write has ended with an unknown outcome meanwhile.
	l.unresolved.CompareAndSwap(doubt, 0)
	return nil
}

// endQueries lets concurrent calls of ReadIndex share queries. A caller always waits for a query that has not begun yet.
//
// One connection runs one query after another. If the database is far away, further queries overlap with those. Each of them borrows a
// free place of Log.reading, and from the third on they are spread over a round trip.
type endQueries struct {
	mu       sync.Mutex
	next     *endQuery
	running  bool // the first connection is in use
	borrowed int
	began    time.Time // the start of the last query
	paused   bool      // a timer will call overlap
}

// endQuery is one query whose result several callers share.
type endQuery struct {
	done   chan struct{}
	bounds drivers.Bounds
	err    error
}

// join returns the next shared query, which has not started yet.
func (q *endQueries) join(l *Log) *endQuery {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.next != nil {
		return q.next
	}
	joined := &endQuery{done: make(chan struct{})}
	q.next = joined
	if q.running {
		q.overlap(l)
	} else {
		q.running = true
		l.calls.Go(func() { q.run(l) }) // cannot race with Close's Wait, because the caller is still counted in l.calls
	}
	return joined
}

// take returns the next query, or nil. The caller holds q.mu.
func (q *endQueries) take() *endQuery {
	now := q.next
	q.next = nil
	q.began = time.Now()
	return now
}

// run executes one shared query after another, until no caller is waiting.
func (q *endQueries) run(l *Log) {
	for {
		q.mu.Lock()
		now := q.take()
		q.running = now != nil
		q.mu.Unlock()
		if now == nil {
			return
		}
		now.run(l)
	}
}

// overlap starts the next query beside the running ones, if it can. Otherwise endQueries.run takes it. The caller holds q.mu.
func (q *endQueries) overlap(l *Log) {
	window := l.pace.Reads()
	depth := min(window.Depth, cap(l.reading)) // one place stays for values
	if l.db != nil {
		depth = min(depth, cap(l.tenancy.places[laneQuick]))
	}
	if q.next == nil || q.paused || 1+q.borrowed >= depth || l.frozen != nil || l.unresolved.Load() != 0 {
		return
	}
	if left := max(window.Gap, l.pace.Distance()/time.Duration(depth)) - time.Since(q.began); left > 0 && q.borrowed > 0 {
		q.paused = true
		time.AfterFunc(left, func() {
			q.mu.Lock()
			defer q.mu.Unlock()
			q.paused = false
			q.overlap(l)
		})
		return
	}
	select {
	case l.reading <- struct{}{}:
	default:
		return
	}
	q.borrowed++
	now := q.take()
	l.calls.Go(func() { // endQueries.run is counted in l.calls while a query waits
		now.run(l)
		q.mu.Lock()
		defer q.mu.Unlock()
		<-l.reading
		q.borrowed--
		q.overlap(l)
	})
}

func (q *endQuery) run(l *Log) {
	ctx := l.guard()
	q.err = contain.Call(ctx, func() (err error) {
		q.bounds, err = l.readBounds(ctx)
		return err
	})
	close(q.done)
}

// tailBytes limits the total size of the entries that are cached for Follow. sharedTailBytes does so for each log of a Database.
const (
	tailBytes       = 8 << 20
	sharedTailBytes = 256 << 10
)

// tailCache holds the last known end of the log, and the newest entries that other servers appended. A headQuery fills the cache, so
// that Follow needs no query of its own.
type tailCache struct {
	mu sync.Mutex
	// The field "end" is the newest known end of the log. The field "own" is the end of the last append by this Log.
	end, own drivers.End
	scrubbed int64
	// version detects stale query results. It increases with each append by this log, and whenever another end becomes known. If
	// the version changed during a query, the query's result is used only if its end is beyond the cached end.
	version uint64
	// tail holds the consecutive whole batches from tailFrom to tailEnd.
	tail              []*drivers.Batch
	tailFrom, tailEnd drivers.End
	bytes             int
	limit             int // replaces tailBytes, unless it is 0
	// changed is closed and replaced when the state changes.
	changed chan struct{}
}

// snapshot returns the end of the cached batches and the cache's version. A headQuery starts from these two values.
func (s *tailCache) snapshot() (known drivers.End, version uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.tailEnd, s.version
}

// position returns the last log position that this server knows of.
func (s *tailCache) position() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.end.Position
}

func (s *tailCache) knownEnd() drivers.End {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.end
}

// lacks reports whether the given end is later than the end of the cached batches.
func (s *tailCache) lacks(end drivers.End) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return end.Position > s.tailEnd.Position
}

// committed records an append by this log, and drops the cached batches. This server has already read them, because an append succeeds
// only if the writer has seen all earlier entries.
func (s *tailCache) committed(end drivers.End) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.version++
	s.own = end
	if end.Position > s.end.Position {
		s.end = end // never move s.end back: a notification may already have reported a later end
	}
	s.reset(end)
	s.wakeLocked()
}

func (s *tailCache) ownEnd() drivers.End {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.own
}

func (s *tailCache) reset(end drivers.End) {
	s.tail, s.bytes, s.tailFrom, s.tailEnd = nil, 0, end, end
}

// drop forgets the cached batches.
func (s *tailCache) drop() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.reset(s.end)
}

func (s *tailCache) wakeLocked() {
	close(s.changed)
	s.changed = make(chan struct{})
}

// update stores the result of q. The given batches must be complete, and must directly follow q.known.
func (s *tailCache) update(q *headQuery, batches []*drivers.Batch) {
	s.mu.Lock()
	defer s.mu.Unlock()
	end, before := q.bounds.End, s.end
	mark := s.scrubbed
	current := q.version == s.version || end.Position > s.end.Position
	if current {
		s.scrubbed = max(s.scrubbed, q.bounds.Scrubbed)
		s.end = end
		if end != before {
			s.version++
		}
	}
	s.feed(q.known, batches)
	// Even stale bounds can show that a failover has replaced the cached batches.
	otherBatchAtEnd := end.Position == s.tailEnd.Position && end.Batch != s.tailEnd.Batch
	doesNotContinue := q.entries && !q.follows
	shortened := current && end.Position < s.tailEnd.Position
	if otherBatchAtEnd || doesNotContinue || shortened {
		s.reset(end) // the log has diverged; Follow detects that when it queries the database
	}
	if s.end != before || s.scrubbed != mark {
		s.wakeLocked()
	}
}

// signal records the log end that another server has sent in a notification.
func (s *tailCache) signal(end drivers.End) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if end.Position > s.end.Position {
		s.version++
		s.end = end
		s.wakeLocked()
	}
}

// feed appends batches to s.tail, and skips any batch that does not directly follow s.tailEnd. The first argument is the log's end
// before batches[0]. The caller must hold mu.
func (s *tailCache) feed(known drivers.End, batches []*drivers.Batch) {
	at := known
	for _, b := range batches {
		next := drivers.End{Position: at.Position + int64(len(b.Entries)), Batch: b.ID}
		if at == s.tailEnd {
			s.tail = append(s.tail, b)
			s.tailEnd = next
			s.bytes += size(b)
		}
		at = next
	}
	for len(s.tail) > 1 && s.bytes > cmp.Or(s.limit, tailBytes) {
		b := s.tail[0]
		s.tail[0] = nil
		s.tail = s.tail[1:]
		s.bytes -= size(b)
		s.tailFrom = drivers.End{Position: s.tailFrom.Position + int64(len(b.Entries)), Batch: b.ID}
	}
}

func size(b *drivers.Batch) (n int) {
	for i := range b.Entries {
		n += len(b.Entries[i].Meta) + len(b.Entries[i].Value) + 64
	}
	return n
}

// clone returns a copy of b that shares no memory with b.
func clone(b *drivers.Batch) *drivers.Batch {
	c := *b
	c.Entries = slices.Clone(b.Entries)
	for i := range c.Entries {
		e := &c.Entries[i]
		e.Meta, e.Value = slices.Clone(e.Meta), slices.Clone(e.Value)
	}
	return &c
}

// next returns the batch that follows the given end, if that batch is cached. Otherwise the method returns a channel to wait on, and
// reports whether the caller should query the database before waiting.
func (s *tailCache) next(after drivers.End) (b *drivers.Batch, changed <-chan struct{}, news bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	i, found := slices.BinarySearchFunc(s.tail, after.Position+1, func(b *drivers.Batch, first int64) int { return cmp.Compare(b.Entries[0].Position, first) })
	if found {
		before := s.tailFrom
		if i > 0 {
			before = drivers.End{Position: after.Position, Batch: s.tail[i-1].ID}
		}
		if before == after {
			return s.tail[i], nil, false
		}
	}
	return nil, s.changed, s.end != after || s.scrubbed >= after.Position && s.scrubbed > 0
}

// moved reports whether the newest known end differs from the given end. This log's own appends do not count. The method also returns a
// channel that is closed at the next change of the cache.
func (s *tailCache) moved(than drivers.End) (bool, <-chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if than.Position < s.own.Position {
		return s.end != s.own, s.changed // the log may also have fallen back to than
	}
	return s.end != than, s.changed
}

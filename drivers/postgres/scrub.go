package postgres

import (
	"context"
	"errors"
	"fmt"
	"math"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/integrity"
)

// scrubSQL deletes the rows at the positions $1, using primary keys. $2 is the highest of these positions. The statement also
// replaces the head row with $8, and stores the ledger's changed pages, $9 and $10. It deletes the pages that have no data.
//
// The server chose these rows based on its view of the log. If the log has since lost or replaced entries, the rows may still be needed.
// So scrubSQL changes something only if all of these conditions hold:
//   - The log still contains this server's last cached batch (last position $4, ID $5), or the scrub mark has reached $4.
//   - The fence is $3, so the scrub is not a delayed one. The timeline is $6, so no failover has lost entries.
//   - The log ends after $2, and has the position that the new head row says it has reached.
//   - The head row is still $7, from which $8 and the pages were computed.
//
// scrubSQL returns whether it scrubbed, the number of deleted rows, the last position and the timeline.
var scrubSQL = `WITH mark AS (
	UPDATE {schema}.head SET ` + setHeadSQL("$8") + ` WHERE fence = $3 AND ARRAY[` + stateColumns + `] = $7
	AND greatest($2, ($8)[5] - 1) < (SELECT position FROM {schema}.log ORDER BY position DESC LIMIT 1)
	AND ($4 = 0 OR $4 <= scrubbed OR EXISTS (SELECT FROM {schema}.log WHERE position = $4 AND batch = $5))
	AND $6 = {timeline} RETURNING 1
), gone AS (
	DELETE FROM {schema}.log WHERE position = ANY ($1) AND EXISTS (SELECT FROM mark) RETURNING 1
), pages AS (
	SELECT * FROM unnest($9::bigint[], $10::bytea[]) AS p (number, data) WHERE EXISTS (SELECT FROM mark)
), emptied AS (
	DELETE FROM {schema}.ledger WHERE number = ANY (ARRAY(SELECT number FROM pages WHERE octet_length(data) = 0))
), stored AS (
	INSERT INTO {schema}.ledger (number, data) SELECT * FROM pages WHERE octet_length(data) > 0
	ON CONFLICT (number) DO UPDATE SET data = excluded.data
)
SELECT (SELECT count(*) FROM mark), (SELECT count(*) FROM gone),
	(SELECT position FROM {schema}.log ORDER BY position DESC LIMIT 1), {timeline}`

// Scrub implements drivers.Log. It locks the head row, so appends wait until the scrub ends.
func (l *Log) Scrub(ctx context.Context, positions []int64) error {
	return l.scrubWhere(ctx, positions, func() (string, error) { return "", nil })
}

// ScrubIn implements drivers.Shared.
func (l *Log) ScrubIn(ctx context.Context, epoch uint64, positions []int64) error {
	return l.scrubWhere(ctx, positions, func() (string, error) { return l.epochs.timeline(epoch) })
}

// scrubWhere scrubs only if the database is on the expected timeline. Before each attempt, it calls the callback to get that timeline.
// An empty string matches any timeline.
func (l *Log) scrubWhere(ctx context.Context, positions []int64, where func() (string, error)) error {
	if len(positions) == 0 {
		return l.usable(ctx)
	}
	for i, p := range positions {
		if p < 1 || i > 0 && p <= positions[i-1] {
			return fmt.Errorf("scrub: %w: position %d does not ascend from 1", errRefused, p)
		}
	}
	if err := l.begin(ctx); err != nil {
		return fmt.Errorf("scrub: %w", err)
	}
	defer l.end()
	if err := l.scrub(ctx, positions, where); err != nil {
		return fmt.Errorf("scrub: %w", classify(err))
	}
	return nil
}

func (l *Log) scrub(ctx context.Context, positions []int64, where func() (string, error)) error {
	for retry := l.newRetrier(laneWrites); ; {
		if err := l.writable(ctx); err != nil {
			return err
		}
		c, err := l.acquire(ctx, retry.lane)
		if err != nil {
			return err
		}
		err = l.withConn(ctx, c, func(ctx context.Context, c *pgconn.PgConn) error {
			timeline, err := where()
			if err != nil {
				return err
			}
			return l.scrubOnce(ctx, c, positions, timeline)
		})
		switch {
		case errors.Is(err, errStale):
			continue
		case err == nil, errors.Is(err, drivers.ErrUncertain), errors.Is(err, errRefused):
			return err
		}
		if !retry.again(ctx, err) {
			return err
		}
	}
}

// errStale means that the head row has changed since this log read it. Nothing was scrubbed.
var errStale = errors.New("the head row has changed")

// without returns the head row, the ledger and its changed pages after a scrub. The positions must be below the log's end.
func (v *view) without(positions []int64) (head, *integrity.Ledger, []integrity.LedgerPage) {
	h := v.head
	h.mark = max(h.mark, positions[len(positions)-1])
	now, pages := v.ledger.Without(positions)
	h.digest, h.reached = int64(now.Digest()), v.last.Position
	return h.sealed(), now, pages
}

// scrubOnce takes two round trips, and holds the head row's lock only within the second.
func (l *Log) scrubOnce(ctx context.Context, c *pgconn.PgConn, positions []int64, timeline string) error {
	fence := l.fence.Load()
	known, _ := l.cache.snapshot()
	v, err := l.readView(ctx, c, &viewQuery{above: everywhere, known: l.ledger.Load()})
	if err != nil {
		return err
	}
	// Send even a scrub that is refused, because another timeline is the better explanation. No log ends after the largest position.
	highest, limit := positions[len(positions)-1], int64(math.MaxInt64)
	var next, locked head
	var now *integrity.Ledger
	var pages []integrity.LedgerPage
	if highest < v.last.Position {
		limit = highest
		next, now, pages = v.without(positions)
	}
	var done, found, end int64
	var on string
	scrub := statement{l.sql.scrub, append([]param{
		int8ArrayParam(positions), int8Param(limit), int8Param(fence), int8Param(known.Position), uuidParam(known.Batch), textParam(timeline),
		v.param(), next.param(),
	}, pageParams(pages)...)}
	if timeline != "" {
		scrub.sql = l.sql.scrubOn
	}
	if l.db != nil {
		defer l.watchLockHolder(ctx, c)() // the log's append may be waiting for this call's place
	}
	takeWarning(c)
	_, err = pipeline(ctx, c, []statement{{sql: beginSQL}, {sql: l.sql.lock}, scrub, {sql: commitSQL}}, func(i int, row [][]byte) error {
		cols := columns{row: row}
		if i == 1 {
			found, locked = cols.int8(), cols.head()
		} else {
			done, _, end, on = cols.int8(), cols.int8(), cols.int8(), string(cols.bytes())
		}
		return cols.err("head")
	})
	sameHead := found == fence && locked == v.head
	switch {
	case err != nil && aborted(err):
		l.doubtTimeline(err)
		return err
	case err != nil:
		return l.markUncertain(err)
	case done == 1:
		if w := takeWarning(c); w != "" {
			return l.markUncertain(fmt.Errorf("warning from the database: %s", w))
		}
		l.ledger.Store(now)
		l.cache.scrubbedTo(highest)
		return nil
	case on != timeline:
		l.epochs.observe(on)
		return fmt.Errorf("%w: the database's timeline is %s, and was %s", drivers.ErrEpoch, on, timeline)
	case highest >= end:
		return fmt.Errorf("%w: position %d is not below the log's last, %d", errRefused, highest, end)
	case sameHead && limit == highest:
		// Every other condition of scrubSQL holds. So the log has lost the last batch that this server knows.
		return fmt.Errorf("%w: nothing was scrubbed", drivers.ErrDiverged)
	}
	l.fence.Store(found)
	return errStale
}

func (s *tailCache) scrubbedTo(mark int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if mark > s.scrubbed {
		s.scrubbed = mark
		s.wakeLocked()
	}
}

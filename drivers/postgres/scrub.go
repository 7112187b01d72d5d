package postgres

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
)

// scrubSQL deletes the rows at the positions $1, using primary keys. It also raises the scrub mark to $2, the highest of these
// positions.
//
// The server chose these rows based on its view of the log. If the log has since lost or replaced entries, the rows may still be needed.
// So scrubSQL changes something only if all of these conditions hold:
//   - The log still contains this server's last cached batch (last position $4, ID $5), or the scrub mark has reached $4.
//   - The fence is $3 (rule P3), and the timeline is $6.
//   - The log ends after $2.
//
// scrubSQL returns whether it scrubbed, the number of deleted rows, the fence, the last position and the timeline.
const scrubSQL = `WITH mark AS (
	UPDATE {schema}.head SET scrubbed = greatest(scrubbed, $2) WHERE id = 1 AND fence = $3
	AND $2 < (SELECT position FROM {schema}.log ORDER BY position DESC LIMIT 1)
	AND ($4 = 0 OR $4 <= scrubbed OR EXISTS (SELECT FROM {schema}.log WHERE position = $4 AND batch = $5))
	AND $6 = {timeline} RETURNING 1
), gone AS (
	DELETE FROM {schema}.log WHERE position = ANY ($1) AND EXISTS (SELECT FROM mark) RETURNING 1
)
SELECT (SELECT count(*) FROM mark), (SELECT count(*) FROM gone), (SELECT fence FROM {schema}.head WHERE id = 1),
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
	for retry := l.newRetrier(); ; {
		if err := l.writable(ctx); err != nil {
			return err
		}
		c, err := l.acquire(ctx)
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
		case errors.Is(err, errFence):
			continue
		case err == nil, errors.Is(err, drivers.ErrUncertain), errors.Is(err, errRefused), !retry.again(ctx, err):
			return err
		}
	}
}

// errFence means that the fence in the head row (rule P3) has changed since this log last read it. Nothing was scrubbed.
var errFence = errors.New("the fence was raised")

func (l *Log) scrubOnce(ctx context.Context, c *pgconn.PgConn, positions []int64, timeline string) error {
	highest, fence := positions[len(positions)-1], l.fence.Load()
	known, _ := l.cache.snapshot()
	var done, found, end int64
	var on string
	sql := l.sql.scrub
	if timeline != "" {
		sql = l.sql.scrubOn
	}
	takeWarning(c)
	_, err := pipeline(ctx, c, []statement{
		{sql: beginSQL},
		{sql, []param{int8ArrayParam(positions), int8Param(highest), int8Param(fence), int8Param(known.Position), uuidParam(known.Batch), textParam(timeline)}},
		{sql: commitSQL},
	}, func(i int, row [][]byte) error {
		if i != 1 {
			return nil
		}
		cols := columns{row: row}
		done, _, found, end, on = cols.int8(), cols.int8(), cols.int8(), cols.int8(), string(cols.bytes())
		return cols.err("head")
	})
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
		l.cache.scrubbedTo(highest)
		return nil
	case on != timeline:
		l.epochs.observe(on)
		return fmt.Errorf("%w: the database's timeline is %s, and was %s", drivers.ErrEpoch, on, timeline)
	case highest >= end:
		return fmt.Errorf("%w: position %d is not below the log's last, %d", errRefused, highest, end)
	case found == fence:
		return fmt.Errorf("%w: nothing was scrubbed", drivers.ErrDiverged)
	}
	l.fence.Store(found)
	return errFence
}

func (s *tailCache) scrubbedTo(mark int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if mark > s.scrubbed {
		s.scrubbed = mark
		s.wakeLocked()
	}
}

package sqlite

import (
	"context"
	"database/sql/driver"
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/internal/ledger"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// takeStock fills the head and the ledger during the migration to schema 3. It takes the rows as they are.
func takeStock(c *conn) error {
	scrubbed, err := c.getInt("SELECT scrubbed FROM head WHERE id = 1")
	if err != nil {
		return err
	}
	end, err := readEnd(c, math.MaxInt64)
	if err != nil {
		return err
	}
	if err := checkScrubMark(scrubbed, end.Position); err != nil {
		return err // a checksum would make the damaged mark look intact
	}
	var rows ledger.Builder
	last := int64(0)
	err = c.each("SELECT position FROM log WHERE position <= ?1 ORDER BY position", 1, func(row []driver.Value) error {
		position := asInt(row[0])
		if position <= last {
			return badRow(position)
		}
		rows.Add(position)
		last = position
		return nil
	}, scrubbed)
	if err != nil {
		return err
	}
	h := head{scrubbed: scrubbed, ledger: rows.Ledger(scrubbed), unchecked: end.Position, reached: end.Position}
	return h.write(c, h.ledger.Pages())
}

// sealRetry is how long Log.sealer waits after an error, such as a full disk.
const sealRetry = time.Minute

// sealer adds checksums to the rows of an older Keelson, until all have them or ctx ends. Each step is a transaction of its own, which
// also lowers head.unchecked. So a crash only undoes the last steps.
func (l *Log) sealer(ctx context.Context) {
	if l.state.Load().unchecked == 0 {
		return
	}
	l.opts.Logger.Info("adding checksums to the rows of an older Keelson", "path", l.opts.Path)
	var failure reminder.Reminder
	for l.state.Load().unchecked > 0 {
		pause := time.Second
		if !l.held() { // otherwise saves are paused, so leave the WAL's limited memory for appends
			began := time.Now()
			err := l.sealRun(ctx)
			pause = vacuumRest * time.Since(began)
			if errors.Is(err, drivers.ErrClosed) || ctx.Err() != nil {
				return
			}
			if err != nil {
				if pause = sealRetry; failure.Due(err.Error()) {
					l.opts.Logger.Warn("checksums could not be added to the older rows; trying again later", "path", l.opts.Path, "error", err)
				}
			}
		}
		if !wait.Sleep(ctx, pause) {
			return
		}
	}
	l.opts.Logger.Info("all rows have checksums now", "path", l.opts.Path)
}

// sealRun adds checksums to the highest rows that lack them. It rewrites them as Defragment does. An UPDATE would split the full pages.
func (l *Log) sealRun(ctx context.Context) error {
	if err := l.lockWriterAfterCheck(ctx); err != nil {
		return err
	}
	defer l.unlockWriter()
	if l.SaveFailed() {
		return errors.New("the database cannot be saved") // leave the WAL's limited memory for appends
	}
	before := l.state.Load()
	now := *before
	err := l.transact(func(w *writer) error {
		var r run
		err := w.conn.each(selectSizes+" WHERE position <= ?1 ORDER BY position DESC", 2, r.add, before.unchecked)
		if err != nil {
			return err
		}
		if now.unchecked = 0; r.full() {
			now.unchecked = min(r.last, before.unchecked) - 1
		}
		if _, err := w.rewrite(before, now.unchecked+1, before.unchecked); err != nil {
			return err
		}
		return now.write(w.conn, nil)
	})
	if err != nil {
		return fmt.Errorf("rows up to %d: %w", before.unchecked, err)
	}
	l.state.Store(&now)
	return nil
}

package simdb

import (
	"context"
	"time"

	"github.com/keelson-io/keelson/drivers"
)

const (
	rowBytes   = 72
	autovacuum = time.Minute
	// rewriteRate is in bytes per second. It is far below that of Postgres, so that a small table is locked for a while too.
	rewriteRate = 1_000_000
	// Defragment rewrites the table only if so many bytes are free.
	minFree = 16 << 20
)

// space is the room that the table takes.
type space struct {
	rows map[int64]int64 // the sizes of the live rows, by position
	// A dead row becomes free with the next vacuum, and an append can then use its room.
	live, dead, free int64
	vacuumed         time.Time
}

func (s *space) size() int64 { return s.live + s.dead + s.free }

// add takes the entries that end at a position.
func (s *space) add(last int64, entries []drivers.Entry) {
	if s.rows == nil {
		s.rows = map[int64]int64{}
	}
	if time.Since(s.vacuumed) > autovacuum {
		s.vacuum()
	}
	for i, e := range entries {
		size := int64(rowBytes + len(e.Meta) + len(e.Value))
		s.rows[last-int64(len(entries)-1-i)] = size
		s.live += size
		s.free -= min(s.free, size)
	}
}

func (s *space) remove(positions []int64) {
	for _, p := range positions {
		s.live -= s.rows[p]
		s.dead += s.rows[p]
		delete(s.rows, p)
	}
}

func (s *space) vacuum() {
	s.free += s.dead
	s.dead, s.vacuumed = 0, time.Now()
}

// Size implements drivers.Sizer. Like Postgres, the database cannot tell how much is in use.
func (l *Log) Size(ctx context.Context) (total, inUse int64, err error) {
	total, err = ask(ctx, l, func(b *backend) (size int64, _ error) {
		err := b.awaitTable(b.ctx)
		b.db.locked(func() { size = b.db.space.size() })
		return size, err
	})
	return total, total, err
}

// Needs implements drivers.Estimator.
func (l *Log) Needs(entries, bytes int64) int64 { return (bytes + rowBytes*entries) * 6 / 5 }

// Defragment implements drivers.Defragmenter.
func (l *Log) Defragment(ctx context.Context) error {
	return l.rewriteIf(ctx, func(s *space) bool { return s.free >= minFree && l.WouldShrink(s.size(), s.live) })
}

// Shrink implements equals.Remote.
func (l *Log) Shrink(ctx context.Context) error {
	return l.rewriteIf(ctx, func(s *space) bool { return s.free > 0 && l.WouldShrink(s.size(), s.live) })
}

// WouldShrink implements equals.Remote.
func (l *Log) WouldShrink(size, used int64) bool { return size-used >= size/4 }

// Rewrite implements equals.Remote.
func (l *Log) Rewrite(ctx context.Context) error {
	return l.rewriteIf(ctx, func(*space) bool { return true })
}

func (l *Log) rewriteIf(ctx context.Context, worthIt func(*space) bool) error {
	return l.do(ctx, func(b *backend) error {
		db := b.db
		if err := b.awaitTable(b.ctx); err != nil {
			return err
		}
		var wanted bool
		var live int64
		db.locked(func() {
			db.space.vacuum()
			wanted, live = worthIt(&db.space), db.space.live
		})
		if wanted {
			defer db.LockTable()()
			time.Sleep(min(time.Duration(live)*time.Second/rewriteRate, lockTimeout/2))
			db.locked(func() { db.space.dead, db.space.free = 0, 0 })
		}
		return nil
	})
}

// Locked implements equals.Remote.
func (l *Log) Locked(ctx context.Context) bool {
	locked, _ := ask(ctx, l, func(b *backend) (bool, error) { return !b.db.tableIsFree(), nil })
	return locked
}

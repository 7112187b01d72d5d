package postgres

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"
)

// UnsafeSettings returns the parameters of the database that are off, and so let a power failure take acknowledged writes.
// synchronous_commit is never among them, because each write sets it.
func (l *Log) UnsafeSettings(ctx context.Context) (off []string, _ error) {
	err := l.read(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		row, err := queryRow(ctx, c, "SELECT current_setting('fsync'), current_setting('full_page_writes'), current_setting('neon.timeline_id', true)")
		if err == nil {
			off = unsafeSettings(row[0], row[1], row[2])
		}
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("read the database's settings: %w", classify(err))
	}
	return off, nil
}

func unsafeSettings(fsync, fullPageWrites, neonTimeline string) (off []string) {
	if neonTimeline != "" { // Neon runs with fsync off, because its storage service makes the commits durable
		return nil
	}
	if fsync != "on" {
		off = append(off, "fsync")
	}
	if fullPageWrites != "on" {
		off = append(off, "full_page_writes")
	}
	return off
}

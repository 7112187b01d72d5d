package postgres

import (
	"context"
	"fmt"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

// A server on Postgres has no disk of its own. So its note of damaged positions is the comment of the column log.value. That needs no
// new version of the schema, goes away with the table, and takes no lock that reads or appends wait for.

const suspectsSQL = "SELECT col_description(attrelid, attnum) FROM pg_attribute WHERE attrelid = to_regclass($1) AND attname = 'value'"

// Suspects returns the text of the last SetSuspects by any server.
func (l *Log) Suspects(ctx context.Context) (note string, _ error) {
	err := l.read(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		return query(ctx, c, statement{suspectsSQL, []param{textParam(l.q("{schema}.log"))}}, func(row [][]byte) error {
			note = string(row[0])
			return nil
		})
	})
	if err != nil {
		return "", fmt.Errorf("read the comment of log.value: %w", classify(err))
	}
	return note, nil
}

// SetSuspects stores a text without backslashes, or removes it if it is empty. The user must own the table.
func (l *Log) SetSuspects(ctx context.Context, note string) error {
	if strings.Contains(note, `\`) {
		return fmt.Errorf("comment on log.value: %w: the text has a backslash", errRefused)
	}
	err := l.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		return run(ctx, c, l.q("COMMENT ON COLUMN {schema}.log.value IS ")+quoteLiteral(note))
	})
	if err != nil {
		return fmt.Errorf("comment on log.value: %w", classify(err))
	}
	return nil
}

package postgres

import (
	"context"
	"fmt"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
)

const (
	// announceSQL records that a server is alive. If a new process announces itself with the same server ID, the start time in the
	// column "since" is reset.
	announceSQL = `INSERT INTO {schema}.servers AS s (id, instance, info, position, since, seen)
VALUES ($1, $2, $3, $4, clock_timestamp(), clock_timestamp())
ON CONFLICT (id) DO UPDATE SET instance = excluded.instance, info = excluded.info, position = excluded.position,
	since = CASE WHEN s.instance = excluded.instance THEN s.since ELSE excluded.since END, seen = excluded.seen`

	// unlessTakenSQL is added to announceSQL. A row is then replaced only by its own process, after $5 ms without an announcement, or if
	// its process is $6.
	unlessTakenSQL = `
WHERE s.instance = excluded.instance OR s.seen <= clock_timestamp() - $5 * interval '1 millisecond' OR s.instance = $6`

	// leaveSQL removes the row of a server that is stopping, and the rows of servers not seen for a day. It scans the table, which is
	// small.
	leaveSQL = `DELETE FROM {schema}.servers WHERE id = $1 AND instance = $2 OR seen < clock_timestamp() - interval '1 day'`

	aliveSQL = `SELECT id, instance, info, position FROM {schema}.servers
WHERE seen > clock_timestamp() - $1 * interval '1 millisecond' ORDER BY since, id`

	// asyncCommitSQL skips the wait for the disk, so a power loss may undo the transaction.
	asyncCommitSQL = `SELECT set_config('synchronous_commit', 'off', true)`
)

// Announce implements drivers.Shared, in one round trip.
func (l *Log) Announce(ctx context.Context, self drivers.Server) ([]drivers.Server, error) {
	return l.announce(ctx, self, "")
}

// Claim is like Announce, but does not replace another live process with the same ID. The result then lists that process instead of
// self. The exception is the process with the Instance "ended": the caller knows that it has ended.
func (l *Log) Claim(ctx context.Context, self drivers.Server, ended drivers.BatchID) ([]drivers.Server, error) {
	return l.announce(ctx, self, unlessTakenSQL, int8Param(drivers.PresenceTTL.Milliseconds()), uuidParam(ended))
}

// announce runs announceSQL with a condition, whose parameters begin at $5.
func (l *Log) announce(ctx context.Context, self drivers.Server, condition string, params ...param) ([]drivers.Server, error) {
	if err := l.begin(ctx); err != nil {
		return nil, fmt.Errorf("announce: %w", err)
	}
	defer l.end()
	if l.opts.ReadOnly {
		return nil, fmt.Errorf("announce: %w: the log was opened for inspection", drivers.ErrReadOnly)
	}
	change := statement{l.q(announceSQL + condition), append([]param{
		int8Param(int64(self.ID)), uuidParam(self.Instance), byteaParam(self.Info), int8Param(self.Position),
	}, params...)}
	if self.Leaving {
		change = statement{l.q(leaveSQL), []param{int8Param(int64(self.ID)), uuidParam(self.Instance)}}
	}
	list := statement{l.q(aliveSQL), []param{int8Param(drivers.PresenceTTL.Milliseconds())}}
	var alive []drivers.Server
	var sent bool
	var err error
	if l.db != nil {
		alive, sent, err = l.announceTogether(ctx, self, []statement{change, list})
	}
	if !sent {
		alive, err = l.announceAlone(ctx, change, list)
		l.tenancy.announcesAlone.Store(err != nil)
	}
	if err != nil {
		return nil, fmt.Errorf("announce: %w", classify(err))
	}
	l.setPeers(len(alive) > 1 || len(alive) == 1 && alive[0].ID != self.ID)
	return alive, nil
}

// announceAlone runs the statements of an announcement in a transaction of their own.
func (l *Log) announceAlone(ctx context.Context, change, list statement) (alive []drivers.Server, err error) {
	err = l.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
		alive = nil
		_, err := pipeline(ctx, c, []statement{{sql: beginUpkeepSQL}, {sql: asyncCommitSQL}, change, list, {sql: commitSQL}}, func(i int, row [][]byte) error {
			if i != 3 {
				return nil
			}
			s, err := decodeServer(row)
			alive = append(alive, s)
			return err
		})
		return err
	})
	return alive, err
}

// decodeServer decodes a row of aliveSQL.
func decodeServer(row [][]byte) (drivers.Server, error) {
	cols := columns{row: row}
	s := drivers.Server{ID: uint64(cols.int8())}
	s.Instance, _ = cols.uuid()
	s.Info, s.Position = cols.bytes(), cols.int8()
	return s, cols.err("servers")
}

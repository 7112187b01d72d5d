package postgres

import (
	"bytes"
	"context"
	"errors"
	"slices"

	"github.com/jackc/pgx/v5/pgconn"
)

// togetherLogs limits the logs in one transaction, and so its locks and its duration.
const togetherLogs = 50

// A share is one log's part of a transaction for several logs.
type share struct {
	statements []statement
	rows       [][][]byte // the result
	// err is set if the share was left out of the transaction.
	err error
}

// together runs the shares in one transaction and one round trip, and commits without waiting for the disk. If a share fails, together
// runs the transaction again without it, so that one log cannot fail the others. The returned error concerns all shares.
func (db *Database) together(ctx context.Context, shares []*share) error {
	return db.own.exchangeIn(ctx, laneRounds, func(ctx context.Context, c *pgconn.PgConn) error {
		for {
			statements, owners := []statement{{sql: beginUpkeepSQL}, {sql: asyncCommitSQL}}, []*share{nil, nil}
			for _, s := range shares {
				s.rows = nil
				if s.err == nil {
					statements = append(statements, s.statements...)
					owners = append(owners, slices.Repeat([]*share{s}, len(s.statements))...)
				}
			}
			done, err := pipeline(ctx, c, append(statements, statement{sql: "END"}), func(i int, row [][]byte) error {
				if s := owners[i]; s != nil {
					kept := make([][]byte, len(row))
					for j := range row {
						kept[j] = bytes.Clone(row[j])
					}
					s.rows = append(s.rows, kept)
				}
				return nil
			})
			failed := len(done)
			e, ok := errors.AsType[*pgconn.PgError](err)
			statementFailed := ok && e.SeverityUnlocalized == "ERROR" // the session has survived
			belongsToShare := failed < len(owners) && owners[failed] != nil
			if !statementFailed || !belongsToShare {
				return err
			}
			owners[failed].err = err
			rollBack(ctx, c)
		}
	})
}

package postgres

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/jackc/pgx/v5/pgconn"
)

const (
	sumsAtSQL = "SELECT sums FROM {schema}.log WHERE position = $1 AND sums IS NOT NULL"
	mendSQL   = "UPDATE {schema}.log SET value = $3 WHERE position = $1 AND sums = $2"
)

// Mend writes back the values, by position, that match the checksums of their rows. It returns those positions in ascending order. With
// opts.ReadOnly it only compares. A row thus gets the bytes that it was written with, so servers may run meanwhile. Mend is meant for
// keelson repair.
func Mend(ctx context.Context, opts Options, values map[int64][]byte) (mended []int64, err error) {
	opts = opts.withDefaults()
	if err = opts.validate(); err == nil {
		l := newLog(opts)
		if err = l.connect(ctx); err == nil {
			mended, err = l.mend(ctx, values)
		}
		err = errors.Join(err, l.Close())
	}
	if err != nil {
		err = fmt.Errorf("repair the table %s.log: %w", opts.Name, classify(err))
	}
	return mended, err
}

// MendValue implements drivers.Mender.
func (l *Log) MendValue(ctx context.Context, position int64, value []byte) (bool, error) {
	mended, err := l.mend(ctx, map[int64][]byte{position: value})
	if err != nil {
		return false, fmt.Errorf("repair the value at %d: %w", position, classify(err))
	}
	l.healed.Add(int64(len(mended)))
	return len(mended) > 0, nil
}

func (l *Log) mend(ctx context.Context, values map[int64][]byte) (mended []int64, _ error) {
	for _, position := range slices.Sorted(maps.Keys(values)) {
		var matches bool
		err := l.exchange(ctx, func(ctx context.Context, c *pgconn.PgConn) error {
			var sums int64
			err := query(ctx, c, statement{l.q(sumsAtSQL), []param{int8Param(position)}}, func(row [][]byte) error {
				stored, _ := (&columns{row: row}).sums()
				sums, matches = int64(stored), stored.ValueOK(position, values[position])
				return nil
			})
			if err != nil || !matches || l.opts.ReadOnly {
				return err
			}
			_, err = pipeline(ctx, c, []statement{
				{sql: beginSQL},
				{l.q(mendSQL), []param{int8Param(position), int8Param(sums), byteaParam(values[position])}},
				{sql: commitSQL},
			}, nil)
			return err
		})
		if err != nil {
			return mended, err
		}
		if matches {
			mended = append(mended, position)
		}
	}
	return mended, nil
}

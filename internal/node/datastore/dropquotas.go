package datastore

import (
	"context"
	"errors"
	"log/slog"
	"slices"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Older versions refuse a log with any entry about a quota, even a superseded one. So a downgrade scrubs all those entries. It appends
// nothing, and so the logs of a cluster's members stay equal. The entries may stay in a Raft log: a server skips the Raft entries that
// its database has passed.

var errUndecidedQuota = errors.New("this member was stopped during a change of a quota, and does not know its outcome. Nothing was changed. " +
	"Start the member with this version, wait until it is healthy, stop it, and run this command again")

// Quotas returns the quotas of a stopped store, and the positions of all entries about quotas.
func Quotas(ctx context.Context, log Log) (quotas []mvcc.Quota, positions []int64, _ error) {
	isQuota := func(e drivers.Entry) bool { return e.Kind == mvcc.KindQuota }
	if l, ok := log.(*raft.Log); ok {
		undecided := false
		if err := l.Undecided(func(b *drivers.Batch) { undecided = undecided || slices.ContainsFunc(b.Entries, isQuota) }); err != nil {
			return nil, nil, err
		}
		if undecided {
			return nil, nil, errUndecidedQuota
		}
	}
	ix, positions, err := loadKinds(ctx, log, mvcc.KindQuota)
	return ix.Quotas(), positions, err
}

// loadKinds returns an index with only the entries of the given kinds, and their positions. After an error both are incomplete.
func loadKinds(ctx context.Context, log drivers.Log, kinds ...uint8) (_ *mvcc.Index, positions []int64, _ error) {
	b := mvcc.NewIndex().Edit(false)
	err := log.Scan(ctx, drivers.ScanOptions{}, func(entries []drivers.Entry) error {
		for i, e := range entries {
			if !slices.Contains(kinds, e.Kind) {
				continue
			}
			positions = append(positions, e.Position)
			if err := b.Load(entries[i : i+1]); err != nil {
				return err
			}
		}
		return nil
	})
	return b.Index(drivers.End{}), positions, err
}

// ErrStandby is the error of StandbyEntries for a store that still is a standby.
var ErrStandby = errors.New("this store is a standby, which older versions cannot serve. Nothing was changed. Run keelson cutover first, or discard the store")

// StandbyEntries returns the positions of the records that a store has had as a standby. Older versions refuse those too. It fails if the
// store still is a standby.
func StandbyEntries(ctx context.Context, log Log) ([]int64, error) {
	_, positions, err := loadKinds(ctx, log, mvcc.KindStandby)
	if err != nil || len(positions) == 0 {
		return nil, err
	}
	ix, _, err := loadKinds(ctx, log, mvcc.KindStandby, mvcc.KindBarrier)
	if err == nil && ix.Standby().Active() {
		err = ErrStandby
	}
	return positions, err
}

// dropQuotas scrubs all entries about quotas, and those of StandbyEntries. It opens the store for writing only if there are any.
func dropQuotas(ctx context.Context, o config.Options, logger *slog.Logger) error {
	log, err := Open(ctx, o, logger, true)
	if err != nil {
		return err
	}
	_, positions, err := Quotas(ctx, log)
	records, refusal := StandbyEntries(ctx, log)
	positions = slices.Sorted(slices.Values(append(positions, records...)))
	if err = errors.Join(err, refusal, log.Close()); err != nil || len(positions) == 0 {
		return err
	}
	if log, err = Open(ctx, o, logger, false); err != nil {
		return err
	}
	for some := range slices.Chunk(positions, 1000) {
		if err = log.Scrub(ctx, some); err != nil {
			break
		}
	}
	return errors.Join(err, log.Close())
}

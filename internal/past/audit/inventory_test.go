package audit

import (
	"context"
	"log/slog"
	"sync"
	"testing"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/service/condition"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// Two servers on a shared log are both in charge, and one saves its inventory while the other lists (AU2).
func TestInventoryOfAnotherKeeperNeedsALaterListing(t *testing.T) {
	store, err := sqllog.Open(t.Context(), sqllog.Options{Log: memory.NewStore().Open(), Logger: slog.New(slog.DiscardHandler)})
	assert.OK(t, err)
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { _ = store.Run(ctx) }) // a failure shows in the calls below
	defer running.Wait()
	defer stop()
	keeper := func() *Auditor {
		o := Options{Store: store, InCharge: func() bool { return true }, Tenure: func() uint64 { return 0 }, Conditions: new(condition.List)}
		return newAuditor(o, mvcc.ScheduledBackup, "place")
	}
	a, other := keeper(), keeper()
	addSnapshot := func(by *Auditor) {
		by.inventory.Snapshots = append(by.inventory.Snapshots, moment{Revision: int64(len(by.inventory.Snapshots) + 1)})
		by.save(ctx)
	}
	// relistings counts the listings of a load. The other keeper saves during the first few of them.
	relistings := func(a *Auditor, raced int) (n int) {
		_, err := a.load(ctx, func() error {
			if n++; n <= raced {
				addSnapshot(other)
			}
			return nil
		})
		assert.OK(t, err)
		return n
	}

	addSnapshot(other)
	assert.Equal(t, relistings(a, 1), 2)
	assert.Equal(t, len(a.inventory.Snapshots), 2)
	addSnapshot(a)
	assert.Equal(t, relistings(a, 0), 0)
	assert.Equal(t, relistings(keeper(), 0), 0)
}

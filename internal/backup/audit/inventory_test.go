package audit

import (
	"context"
	"log/slog"
	"sync"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/test/kit/assert"
)

// Two servers on a shared log are both in charge, and one saves its inventory while the other lists.
func TestInventoryOfAnotherServerNeedsALaterListing(t *testing.T) {
	store, err := sqllog.Open(t.Context(), sqllog.Options{Log: memory.NewDatabase().Open(), Logger: slog.New(slog.DiscardHandler)})
	assert.OK(t, err)
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { _ = store.Run(ctx) }) // a failure shows in the calls below
	defer running.Wait()
	defer stop()
	server := func() *Auditor {
		o := Options{Store: store, InCharge: func() bool { return true }, Tenure: func() uint64 { return 0 }, Conditions: new(condition.List)}
		return newAuditor(o, mvcc.ScheduledBackup, "place")
	}
	a, other := server(), server()
	addSnapshot := func(by *Auditor) {
		by.inventory.Snapshots = append(by.inventory.Snapshots, moment{Revision: int64(len(by.inventory.Snapshots) + 1)})
		by.save(ctx)
	}
	// relistings counts the listings of a load. The other server saves during the first few of them.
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
	assert.Equal(t, relistings(server(), 0), 0)
}

func TestRetentionMayMoveTheBeginning(t *testing.T) {
	const day = 24 * time.Hour
	now := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	for name, c := range map[string]struct {
		base, later time.Duration // the dates of the first base that is left and of a later object, from now
		lost        int
	}{
		"to an old base":                    {-2 * day, 0, 0},
		"to a young base":                   {-time.Hour, 0, 1},
		"to an old base by a clock ahead":   {27 * day, 29 * day, 0},
		"to a young base by a clock ahead":  {27 * day, 27*day + time.Hour, 1},
		"to a young base before that clock": {-time.Hour, 29 * day, 1},
	} {
		t.Run(name, func(t *testing.T) {
			from := func(revision int64, date time.Duration) []stretch {
				return []stretch{{First: moment{revision, now.Add(date).UnixMilli()}, Last: moment{9, now.UnixMilli()}}}
			}
			later := archive.Range{Latest: now.Add(c.later).UnixMilli()}
			for _, timeline := range []*archive.Timeline{{Bases: []*archive.Base{{Range: later}}}, {Logs: []*archive.Object{{Range: later}}}} {
				timeline.Spans = []archive.Span{{}}
				had := inventory{Stretches: from(1, -3*day)}
				e := had.expiry(&archive.StoreBackup{Timelines: []*archive.Timeline{timeline}}, day, now)
				assert.Equal(t, len(had.lostStretches(from(5, c.base), e)), c.lost)
			}
		})
	}
}

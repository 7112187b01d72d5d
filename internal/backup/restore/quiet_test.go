package restore

import (
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// listedStore returns a place, and the listing of its only store.
func listedStore(t *testing.T) (destination.Target, *archive.StoreBackup) {
	place := destination.NewWriteDir(t.TempDir())
	claim := &archive.Object{Store: 1, Timeline: archive.TimelineID{Number: 1}, Kind: archive.KindClaim, Number: 1, Reason: archive.First}
	assert.OK(t, place.PutObject(t.Context(), claim.Name(), archive.Encode(claim, nil)))
	catalog, err := archive.List(t.Context(), place)
	assert.OK(t, err)
	return place, catalog.Store(1)
}

// A backup is restored only after this server has seen it stand still, by the interval of the server that wrote it. No time in it counts.
func TestGrowingBackupIsInUse(t *testing.T) {
	for _, c := range []struct{ skew, noted, quiet time.Duration }{
		{-30 * time.Second, 0, 55 * time.Second}, {-400 * 24 * time.Hour, 10 * time.Second, 105 * time.Second}, {time.Hour, time.Hour, archive.MaxQuiet},
	} {
		simtime.Test(t, func(t *testing.T) {
			w := Watch{Interval: 5 * time.Second}
			_, store := listedStore(t)
			line := store.Timelines[0]
			line.Reached.Time = time.Now().Add(c.skew)
			if c.noted > 0 {
				line.Notes = []*archive.Object{{Reason: archive.Writer, Settings: archive.Settings{Interval: c.noted}}}
			}
			assert.Equal(t, w.Check(t.Context(), store), ErrWatching)
			for range 3 {
				line.Logs = append(line.Logs, new(archive.Object))
				assert.Equal(t, w.Check(t.Context(), store), errWritten)
				time.Sleep(c.quiet - time.Second)
				assert.Equal(t, w.Check(t.Context(), store), errWritten)
			}
			time.Sleep(time.Second)
			assert.OK(t, w.Check(t.Context(), store))
		})
	}
}

// A relaxed server uploads and marks more rarely than its interval says.
func TestMarkedBackupIsInUse(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		w := Watch{Interval: 5 * time.Second}
		place, store := listedStore(t)
		assert.OK(t, archive.PutMark(t.Context(), place, store.ID, archive.Mark{Tag: 1, Quiet: time.Minute}))
		assert.Equal(t, w.Check(t.Context(), store), ErrWatching)
		time.Sleep(59 * time.Second)
		assert.Equal(t, w.Check(t.Context(), store), ErrWatching)
		assert.OK(t, archive.PutMark(t.Context(), place, store.ID, archive.Mark{Tag: 2, Quiet: time.Minute}))
		time.Sleep(time.Second)
		assert.Equal(t, w.Check(t.Context(), store), errWritten)
		time.Sleep(archive.MaxQuiet)
		assert.OK(t, w.Check(t.Context(), store))
	})
}

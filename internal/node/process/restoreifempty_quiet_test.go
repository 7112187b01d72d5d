package process

import (
	"testing"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// A backup is restored only after this server has seen it stand still, by the interval of the server that wrote it. No time in it counts.
func TestGrowingBackupIsNotRestored(t *testing.T) {
	for _, c := range []struct{ skew, noted, quiet time.Duration }{
		{-30 * time.Second, 0, 55 * time.Second}, {-400 * 24 * time.Hour, 10 * time.Second, 105 * time.Second}, {time.Hour, time.Hour, restore.MaxQuiet},
	} {
		simtime.Test(t, func(t *testing.T) {
			second := &restoreIfEmpty{interval: 5 * time.Second}
			line := &archive.Timeline{Reached: archive.Point{Time: time.Now().Add(c.skew)}}
			if c.noted > 0 {
				line.Notes = []*archive.Object{{Reason: archive.Writer, Settings: archive.Settings{Interval: c.noted}}}
			}
			store := &archive.Store{ID: 1, Timelines: []*archive.Timeline{line}}
			assert.Equal(t, second.checkQuiet(store), errWatching)
			for range 3 {
				line.Logs = append(line.Logs, new(archive.Object))
				assert.Equal(t, second.checkQuiet(store), errInUse)
				time.Sleep(c.quiet - time.Second)
				assert.Equal(t, second.checkQuiet(store), errInUse)
			}
			time.Sleep(time.Second)
			assert.OK(t, second.checkQuiet(store))
		})
	}
}

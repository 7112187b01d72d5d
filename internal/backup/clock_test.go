package backup

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// The board is never up until the time in its schedule.
func TestEachBootIn1970MakesABackup(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		boot := time.Now()
		b := run(t, (&fake{}).with(7, "1970-01-01T00:00:20Z"), func(o *Options) {
			o.Now = func() time.Time { return time.Unix(0, 0).Add(time.Since(boot)) }
		})
		defer b.stop()
		synctest.Sleep(time.Hour)
		b.expect(t, "01 00:00", "01 00:05")
	})
}

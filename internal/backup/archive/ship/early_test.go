package ship

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/keelson-io/keelson/internal/backup/archive"
)

// A store lets a hold stand that keeps a twentieth of its quota. Here that is 1 MB.
func TestCompactedWritesAreUploadedEarly(t *testing.T) {
	for _, c := range []struct {
		interval time.Duration
		size     int
	}{{5 * time.Second, 400_000}, {time.Minute, 100_000}, {time.Hour, 700_000}} {
		inWorld(t, func(t *testing.T, w *world) {
			w.opts.Interval = c.interval
			s := w.start(true)
			synctest.Sleep(time.Minute)
			for range 15 {
				s.put("key", strings.Repeat("v", c.size))
				s.compact()
				synctest.Sleep(100 * time.Millisecond)
				if kept := s.data.RetentionStats().Bytes; kept > 1_000_000+int64(c.size) {
					t.Fatalf("%+v: the store keeps %d bytes for the backup", c, kept)
				}
			}
			s.stop()
			w.reasons(archive.First)
			w.hasAll(w.rev)
		})
	}
}

func TestNoNeedlessEarlyUpload(t *testing.T) {
	inWorld(t, func(t *testing.T, w *world) {
		w.opts.Interval = time.Hour
		s := w.start(true)
		synctest.Sleep(time.Minute)
		before := w.place.uploads()
		for range 20 {
			s.churn(1, time.Second)
			s.compact()
		}
		if n := w.place.uploads() - before; n != 0 {
			t.Errorf("small writes have caused %d early uploads", n)
		}
		w.place.away.Store(true)
		for range 3 {
			s.put("key", strings.Repeat("v", earlyBytes))
			s.compact()
			synctest.Sleep(time.Second)
		}
		if n := s.current().failures; n != 1 {
			t.Errorf("a place that is away was tried %d times, want once", n)
		}
	})
}

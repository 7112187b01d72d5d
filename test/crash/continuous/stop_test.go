package continuous

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// A clean stop uploads the rest. The interval is so long that nothing else can have done it.
func TestCleanStop(t *testing.T) {
	t.Parallel()
	for name, kind := range map[string]struct {
		start func(t *testing.T, b *bucket, flags ...string) store
		stop  func(t *testing.T, s store)
	}{
		"alone":                   {alone, stopAtOnce},
		"cluster at once":         {cluster, stopAtOnce},
		"cluster, shipper first":  {cluster, stopShipperFirst},
		"cluster, shipper last":   {cluster, stopShipperLast},
		"postgres at once":        {twoOnPostgres, stopAtOnce},
		"postgres, shipper first": {twoOnPostgres, stopShipperFirst},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b, r := newBucket(t), newRecord()
			s, reader := kind.start(t, b, "--backup-continuous=10m"), newReader(t, b.readerFlags())
			reader.awaitSafe(t, 1)
			finish := r.follow(t, s)
			r.fill(t, s[0], 20, 100)
			last := finish()
			kind.stop(t, s)
			assert.OK(t, reader.prove(t.Context(), r, last))
		})
	}
}

func stopAtOnce(t *testing.T, s store) { s.each(t, (*server).Stop) }

func stopShipperFirst(t *testing.T, s store) {
	first := s.shipper(t)
	assert.OK(t, first.Stop())
	stopAtOnce(t, s.without(first))
}

// stopShipperLast stops a leader that has lost its majority.
func stopShipperLast(t *testing.T, s store) {
	last := s.shipper(t)
	stopAtOnce(t, s.without(last))
	assert.OK(t, last.Stop())
}

// A store that does not change uploads nothing but its mark.
func TestIdle(t *testing.T) {
	t.Parallel()
	for name, start := range map[string]func(*testing.T, *bucket, ...string) store{"alone": alone, "cluster": cluster, "postgres": twoOnPostgres} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b, r := newBucket(t), newRecord()
			s, reader := start(t, b), newReader(t, b.readerFlags())
			reader.awaitSafe(t, 1)
			r.follow(t, s)
			reader.awaitSafe(t, r.fill(t, s[0], 1, 100))
			// A slow machine may still finish earlier work. A server that uploads while it is idle is never quiet for this long.
			const quiet = 100 * interval
			changes, since := -1, time.Now()
			eventually(t, "a quiet bucket", func(context.Context) error {
				if now := b.count(&b.changes); now != changes {
					changes, since = now, time.Now()
				}
				if time.Since(since) < quiet {
					return fmt.Errorf("%d changes so far", changes)
				}
				return nil
			})
		})
	}
}

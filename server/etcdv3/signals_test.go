package etcdv3

import (
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// synctest also fails the test if a goroutine is left.
func TestSignals(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var s signals
		var calls atomic.Int64
		add := func(n int64) func() { return func() { calls.Add(n) } }
		closed, open := make(chan struct{}), make(chan struct{})
		s.afterClose(closed, add(1))() // the last user leaves, and others come
		defer s.afterClose(closed, add(10))()
		s.afterClose(closed, add(100))()
		s.afterClose(open, add(1000))()
		defer s.afterClose(nil, add(10_000))()
		close(closed)
		synctest.Wait()
		defer s.afterClose(closed, add(100_000))()
		if synctest.Wait(); calls.Load() != 100_010 {
			t.Errorf("the calls add up to %d, want 100010", calls.Load())
		}
	})
}

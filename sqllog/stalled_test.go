package sqllog

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

var _ drivers.Replica = (*stallingLog)(nil)

// stallingLog is a replica that the test can stall.
type stallingLog struct {
	drivers.Followed
	stalled atomic.Pointer[chan struct{}]
}

func (h *stallingLog) Known() drivers.Bounds {
	b, _ := h.ReadIndex(context.Background())
	return b
}

func (h *stallingLog) Halted() <-chan struct{} { return *h.stalled.Load() }

func (h *stallingLog) resume() { h.stalled.Store(new(make(chan struct{}))) }

// TestStalledReplica checks that a stalled server answers every request immediately. Requests that are already queued or running get
// ErrStalled, which means that the outcome is unknown. In this test those requests are committed when the server resumes. All other
// requests get ErrNotLeader and are never committed.
func TestStalledReplica(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		var h *stallingLog
		s := start(t, memory.NewDatabase(), func(o *Options) {
			h = &stallingLog{Followed: o.Log.(drivers.Followed)}
			h.resume()
			o.Log, o.MaxWaiting = h, 1
		})
		hold, entered := make(chan struct{}), make(chan struct{})
		s.log.Inject(memory.OpAppend, memory.Fault{Entered: entered, Hold: hold})
		ask := func(key string) <-chan error {
			answer := make(chan error, 1)
			go func() { _, err := s.do(put(key, "1")); answer <- err }()
			synctest.Wait()
			return answer
		}
		taken := ask("taken")
		<-entered
		waits := ask("waits")
		refused := ask("refused") // the queue is full
		arrives := make(chan error, 1)
		go func() { arrives <- s.Await(t.Context(), 100) }()
		synctest.Wait()
		close(*h.stalled.Load())
		for name, test := range map[string]struct {
			answer <-chan error
			want   error
		}{
			"in hand": {taken, ErrStalled}, "taken": {waits, ErrStalled}, "not taken": {refused, drivers.ErrNotLeader}, "new": {ask("new"), drivers.ErrNotLeader},
			"waits for the index": {arrives, ErrStalled},
		} {
			if err := <-test.answer; !errors.Is(err, test.want) {
				t.Errorf("request (%s) got the wrong error from the stalled server: %v", name, err)
			}
		}
		if err := s.Failure(); err != nil {
			t.Errorf("Failure() = %v, want nil", err)
		}
		h.resume()
		close(hold)
		s.must(put("after", "1"))
		for key, want := range map[string]string{"taken": "1", "waits": "1", "refused": "", "new": ""} {
			if got := s.get(key); got != want {
				t.Errorf("key %s is %q, want 1 if its put was accepted, and otherwise no value", key, got)
			}
		}
		s.checkPublished()
		s.stop()
	})
}

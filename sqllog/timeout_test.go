package sqllog

import (
	"errors"
	"fmt"
	"log/slog"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

func TestSlowAppend(t *testing.T) { bothWays(t, testSlowAppend) }

func testSlowAppend(t *testing.T, start starter) {
	// With synctest only the blocked append takes time, even on a busy machine.
	simtime.Test(t, func(t *testing.T) {
		s := start(t, memory.NewDatabase(), func(o *Options) { o.Timeout = 20 * time.Millisecond })
		hold, entered := make(chan struct{}), make(chan struct{})
		s.log.Inject(memory.OpAppend, memory.Fault{Entered: entered, Hold: hold})
		errs := make(chan error, 11)
		go func() { _, err := s.do(put("first", "1")); errs <- err }()
		<-entered
		for i := range 10 {
			go func() { _, err := s.do(put(fmt.Sprint("waiting", i), "1")); errs <- err }()
		}
		for range 11 {
			if err := <-errs; !errors.Is(err, ErrTimeout) {
				t.Errorf("got %v, want ErrTimeout", err)
			}
		}
		if _, got, err := s.Range(t.Context(), &pb.RangeRequest{Key: []byte("first"), Serializable: true}); err != nil || len(got) != 0 {
			t.Errorf("read during the append: got %v, %v, want no values and no error", got, err)
		}
		if err := s.Failure(); !errors.Is(err, ErrTimeout) {
			t.Errorf("Failure() during the append = %v, want ErrTimeout", err)
		}
		if err := s.Probe(t.Context()); !errors.Is(err, ErrTimeout) {
			t.Errorf("a probe meanwhile: %v", err)
		}
		close(hold)
		// Retry the put, because requests get ErrTimeout until the commit loop has finished the slow batch.
		for {
			if _, err := s.do(put("after", "1")); !errors.Is(err, ErrTimeout) {
				break
			}
		}
		if got := s.get("first") + s.get("waiting9") + s.get("after"); got != "111" {
			t.Errorf("after the slow append: %q", got)
		}
		if err := s.Probe(t.Context()); err != nil || s.Failure() != nil {
			t.Errorf("after the append: Probe() = %v, Failure() = %v, want nil", err, s.Failure())
		}
		s.checkPublished()
		s.stop()
	})
}

// TestAppendAsLongAsTheTimeout: a timer that fires just as a batch ends must not affect the next batch.
func TestAppendAsLongAsTheTimeout(t *testing.T) {
	s := &Store{opts: Options{Timeout: time.Microsecond, Logger: slog.New(slog.DiscardHandler)}}
	s.timedOut.Store(&batchTimeout{make(chan struct{})})
	for range 20_000 {
		before := s.timedOut.Load()
		s.startTimeout(time.Now())
		time.Sleep(time.Microsecond)
		s.stopTimeout()
		select {
		case <-before.c:
		default:
			continue
		}
		select {
		case <-s.timedOut.Load().c:
			t.Fatal("the next batch has already timed out")
		default:
		}
	}
}

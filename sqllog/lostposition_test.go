package sqllog

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// Readers have seen a position, which a failover then loses. The commit loop waits for it at most once, and not for readers that are gone.
func TestPositionLostAfterReadersSawIt(t *testing.T) {
	for name, c := range map[string]struct {
		outcome error
		gone    bool
		pause   time.Duration
	}{
		"after a doubt":    {outcome: drivers.ErrUncertain},
		"after a refusal":  {outcome: drivers.ErrReadOnly, pause: seenPatience},
		"readers are gone": {outcome: drivers.ErrReadOnly, gone: true},
	} {
		t.Run(name, func(t *testing.T) {
			onFar(t, func(t *testing.T, s farServer) {
				s.fly(put("k", "a")).complete()
				write := s.fly(put("k", "b"))
				foreign(t, s.mem, put("k", "lost"))
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				var reads []*pending
				for range 50 {
					reads = append(reads, s.begin(func() (any, error) { return s.Linearizable(ctx) }))
				}
				if c.gone {
					cancel()
				}
				if err := s.mem.Rewind(s.Index().End.Position); err != nil {
					t.Fatal(err)
				}
				write.answer(c.outcome)
				elapse(c.pause)
				for _, read := range reads {
					read.want(ctx.Err())
				}
				write.want(nil)
				s.wantWritten("a", "b")
			})
		})
	}
}

// failingOver loses the new batches after Follow has passed on the first one.
type failingOver struct {
	*farLog
	rewind func(position int64) error
}

func (l *failingOver) Follow(ctx context.Context, after drivers.End, fn func(*drivers.Batch) error) error {
	return l.farLog.Follow(ctx, after, func(b *drivers.Batch) error {
		if err := errors.Join(fn(b), l.rewind(after.Position)); err != nil {
			return err
		}
		select {
		case <-ctx.Done():
		case <-l.t.Context().Done():
		}
		return context.Canceled
	})
}

// A batch in doubt was read from the log, but is lost before it is published. It must not count as written.
func TestPositionLostDuringCatchUp(t *testing.T) {
	log := new(failingOver)
	onFar(t, func(t *testing.T, s farServer) {
		log.rewind = s.mem.Rewind
		s.fly(put("k", "a")).complete()
		write := s.fly(put("k", "b"))
		if err := write.arrive(); err != nil {
			t.Fatal(err)
		}
		foreign(t, s.mem, put("k", "lost"))
		write.answer(drivers.ErrUncertain)
		elapse(seenPatience)
		write.want(nil)
		s.wantWritten("a", "b")
	}, func(o *Options) {
		log.farLog = o.Log.(*farLog)
		o.Log = log
	})
}

// divergingOnce loses the new batches after Follow has passed on the first one, and notices that, as the driver for Postgres does.
type divergingOnce struct {
	drivers.Shared
	failOver func()
}

func (l *divergingOnce) Follow(ctx context.Context, after drivers.End, fn func(*drivers.Batch) error) error {
	return l.Shared.Follow(ctx, after, func(b *drivers.Batch) error {
		if err := fn(b); err != nil || l.failOver == nil {
			return err
		}
		l.failOver()
		l.failOver = nil
		return drivers.ErrDiverged
	})
}

// A failover loses batches that the server has read, but not yet served. The server goes on with the log as it is now.
func TestFailoverDuringCatchUp(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		log := new(divergingOnce)
		s := start(t, memory.NewDatabase(), func(o *Options) {
			log.Shared = o.Log.(drivers.Shared)
			o.Log = log
		})
		s.must(put("k", "a"))
		served := s.Index()
		log.failOver = func() {
			if err := s.mem.Rewind(served.End.Position); err != nil {
				t.Error(err)
			}
		}
		foreign(t, s.mem, put("k", "lost"))
		foreign(t, s.mem, put("k", "lost too"))
		if ix, err := s.Linearizable(t.Context()); err != nil || ix.End != served.End {
			t.Fatalf("got the error %v, want the index as it was served", err)
		}
		s.must(put("k", "b"))
	})
}

// slowReads counts the calls of Follow and Load, which take several times seenPatience.
type slowReads struct {
	drivers.Shared
	calls int
}

func (l *slowReads) Follow(ctx context.Context, after drivers.End, fn func(*drivers.Batch) error) error {
	l.calls++
	time.Sleep(3 * seenPatience)
	return l.Shared.Follow(ctx, after, fn)
}

func (l *slowReads) Load(ctx context.Context, values bool, fn func([]drivers.Entry) error) (drivers.Bounds, error) {
	l.calls++
	time.Sleep(3 * seenPatience)
	return l.Shared.Load(ctx, values, fn)
}

func TestSlowCatchUpIsNotRepeated(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		log := new(slowReads)
		s := start(t, memory.NewDatabase(), func(o *Options) {
			log.Shared = o.Log.(drivers.Shared)
			o.Log = log
		})
		s.must(put("k", "a"))
		other := start(t, s.mem)
		other.must(put("k", "theirs"))
		overtake(other)
		log.calls = 0
		if _, err := s.Linearizable(t.Context()); err != nil || log.calls != 2 {
			t.Errorf("got %d calls and the error %v, want one Follow and one Load", log.calls, err)
		}
	})
}

package history

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/server/history/historypb"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// reader is a stream whose client needs some time for each message.
type reader struct {
	grpc.ServerStream
	ctx   context.Context
	takes time.Duration // time for each message; if negative, the client never reads
	got   int
}

func (r *reader) Context() context.Context { return r.ctx }

func (r *reader) Send(*historypb.ChangesResponse) error {
	timer := time.NewTimer(r.takes)
	if r.takes < 0 {
		timer.Stop()
	}
	defer timer.Stop()
	select {
	case <-timer.C:
		r.got++
		return nil
	case <-r.ctx.Done():
		return r.ctx.Err()
	}
}

// rewinder adapts the type reader to the stream of the Rewound call.
type rewinder struct{ *reader }

func (r rewinder) Send(*historypb.RewoundResponse) error { return r.reader.Send(nil) }

// asStream runs a handler in a goroutine, and ends the stream when the handler returns, as gRPC does.
func asStream(t *testing.T, r *reader, call func() error) (err <-chan error) {
	ctx, cancel := context.WithCancel(t.Context())
	r.ctx = ctx
	done := make(chan error, 1)
	go func() {
		defer cancel()
		done <- call()
	}()
	return done
}

func (s *Service) changesTo(t *testing.T, r *reader) <-chan error {
	return asStream(t, r, func() error { return s.Changes(&historypb.ChangesRequest{Keys: &historypb.Range{Key: []byte("k")}}, r) })
}

func (s *Service) rewoundTo(t *testing.T, r *reader) <-chan error {
	return asStream(t, r, func() error {
		return s.Rewound(&historypb.RewoundRequest{Keys: &historypb.Range{Key: []byte("k")}, To: revision(5)}, rewinder{r})
	})
}

func history(store Reader) *Service { return New(Options{Store: store, AtOnce: 1, Streams: 2}) }

func (s *limiter) taken() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.calls)
}

func aFake() *fake { return &fake{extent: sqllog.Extent{Rev: 9, Compact: 6, Complete: 4}} }

// Each open call takes a slot of the limiter. While slots are free, a client that stops reading delays nobody and is never dropped.
func TestBlockedClientDelaysNobody(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := history(aFake())
		unread := s.changesTo(t, &reader{takes: -1})
		time.Sleep(time.Hour)
		start := time.Now()
		for range 10 {
			if err := <-s.changesTo(t, &reader{}); err != nil || time.Since(start) > 0 {
				t.Errorf("beside a client that does not read: %v after %v", err, time.Since(start))
			}
		}
		if err := <-s.rewoundTo(t, &reader{}); err != nil || time.Since(start) > 0 {
			t.Errorf("beside a client that does not read: %v after %v", err, time.Since(start))
		}
		select {
		case err := <-unread:
			t.Errorf("it was ended: %v", err)
		default:
		}
	})
}

// When all slots are taken, a client that has stopped reading loses its slot to a waiting call. A slow client keeps its slot.
func TestBlockedClientLosesSlot(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := history(aFake())
		slow := s.changesTo(t, &reader{takes: sendTimeout - time.Second}) // this call receives three messages
		unread := s.changesTo(t, &reader{takes: -1})
		synctest.Wait()
		start := time.Now()
		if err := <-s.changesTo(t, &reader{}); err != nil || time.Since(start) > sendTimeout+checkInterval {
			t.Errorf("it was served after %v: %v", time.Since(start), err)
		}
		if err := <-unread; err != errUnread {
			t.Errorf("blocked client: got %v, want errUnread", err)
		}
		if err := <-slow; err != nil {
			t.Errorf("slow client: got %v, want nil", err)
		}
		rewind := s.rewoundTo(t, &reader{takes: -1})
		synctest.Wait()
		if err := <-s.rewoundTo(t, &reader{}); err != nil {
			t.Error(err)
		}
		if err := <-rewind; err != errUnread {
			t.Errorf("blocked client: got %v, want errUnread", err)
		}
		synctest.Wait()
		if n, m := s.changing.taken(), s.rewind.taken(); n != 0 || m != 0 || !s.turns.TryAcquire(1) {
			t.Errorf("%d and %d slots in use, want none and a free turn", n, m)
		}
	})
}

func TestBusyAfterMaxWait(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		s := history(aFake())
		var slow []<-chan error
		for range 2 {
			slow = append(slow, s.changesTo(t, &reader{takes: sendTimeout - time.Second}))
		}
		synctest.Wait()
		start := time.Now()
		if err := <-s.changesTo(t, &reader{}); err != errBusy || time.Since(start) != maxWait {
			t.Errorf("without a slot: got %v after %v, want errBusy after maxWait", err, time.Since(start))
		}
		for _, done := range slow {
			if err := <-done; err != nil {
				t.Error(err)
			}
		}
		if err := s.turns.Acquire(t.Context(), 1); err != nil { // simulates a call that reads the log for a long time
			t.Fatal(err)
		}
		start = time.Now()
		if err := <-s.changesTo(t, &reader{}); err != errBusy || time.Since(start) != maxWait {
			t.Errorf("without a turn: got %v after %v, want errBusy after maxWait", err, time.Since(start))
		}
		s.turns.Release(1)
		if err := <-s.changesTo(t, &reader{}); err != nil {
			t.Error(err)
		}
	})
}

// endless is a store whose Changes method produces changes forever.
type endless struct{ *fake }

func (e endless) Changes(_ context.Context, _ sqllog.Extent, _ sqllog.Wanted, fn func([]sqllog.Change) error) (err error) {
	for err == nil {
		err = fn([]sqllog.Change{{Key: "k", Value: make([]byte, 1<<20)}})
	}
	return err
}

// A client that does not read also loses its slot on a real connection that stays open.
func TestBlockedClientLosesSlotOverGRPC(t *testing.T) {
	s := New(Options{Store: endless{aFake()}, Streams: 1})
	s.changing.sendTimeout = 20 * time.Millisecond
	c := clientOf(t, s)
	open := func() historypb.History_ChangesClient {
		stream, err := c.Changes(t.Context(), &historypb.ChangesRequest{Keys: &historypb.Range{Key: []byte("k")}})
		if err == nil {
			_, err = stream.Recv()
		}
		if err != nil {
			t.Fatal(err)
		}
		return stream
	}
	unread := open()
	open() // returns only after the first call was ended
	var err error
	for err == nil {
		_, err = unread.Recv()
	}
	if status.Code(err) != codes.ResourceExhausted {
		t.Error(err)
	}
}

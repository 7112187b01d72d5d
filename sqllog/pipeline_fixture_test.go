package sqllog

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// farLog is a drivers.Pipeliner that leaves each submitted batch to the test. Append works at once.
type farLog struct {
	hookedLog
	t        *testing.T
	window   drivers.Window
	sent     chan *sentBatch
	inFlight atomic.Int64
}

type sentBatch struct {
	log     *farLog
	after   drivers.End
	batch   *drivers.Batch
	outcome chan error
}

func (l *farLog) Window() drivers.Window { return l.window }

func (l *farLog) Submit(_ context.Context, after drivers.End, batch *drivers.Batch) func() error {
	b := &sentBatch{l, after, batch, make(chan error, 1)}
	l.inFlight.Add(1)
	l.sent <- b
	return func() error {
		defer l.inFlight.Add(-1)
		select {
		case err := <-b.outcome:
			return err
		case <-l.t.Context().Done():
			return drivers.ErrUncertain
		}
	}
}

func (l *farLog) Append(ctx context.Context, after drivers.End, batch *drivers.Batch) error {
	if l.inFlight.Load() > 0 {
		l.t.Error("Append was called with batches in flight")
	}
	return l.hookedLog.Append(ctx, after, batch)
}

func (l *farLog) Hold(ctx context.Context) (drivers.Turn, error) {
	if l.inFlight.Load() > 0 {
		l.t.Error("Hold was called with batches in flight")
	}
	return l.hookedLog.Hold(ctx)
}

// arrive offers the batch to the log. The server learns nothing until answer is called.
func (b *sentBatch) arrive() error {
	return b.log.Shared.Append(context.Background(), b.after, b.batch)
}

func (b *sentBatch) answer(err error) {
	b.outcome <- err
	synctest.Wait()
}

func (b *sentBatch) complete() { b.answer(b.arrive()) }

// farServer is a server on a farLog.
type farServer struct {
	*server
	far *farLog
}

func startFar(t *testing.T, mem *memory.Database, change ...func(*Options)) farServer {
	far := &farLog{t: t, window: drivers.Window{Depth: 8}, sent: make(chan *sentBatch, 64)}
	wrap := func(o *Options) {
		far.Shared = o.Log.(drivers.Shared)
		o.Log = far
	}
	return farServer{start(t, mem, append([]func(*Options){wrap}, change...)...), far}
}

// onFar runs a test on simulated time. It then compares the server with one that loads the log.
func onFar(t *testing.T, test func(*testing.T, farServer), change ...func(*Options)) {
	simtime.Test(t, func(t *testing.T) {
		s := startFar(t, memory.NewDatabase(), change...)
		test(t, s)
		s.checkSame(start(t, s.mem))
		s.checkPublished()
		checkLog(t, s.mem)
	})
}

// pending is a call that runs in the background.
type pending struct {
	*sentBatch // set by farServer.fly
	t          *testing.T
	done       atomic.Bool
	response   any
	err        error
}

// begin returns when the call has ended, or is blocked.
func (s farServer) begin(call func() (any, error)) *pending {
	p := &pending{t: s.t}
	go func() {
		p.response, p.err = call()
		p.done.Store(true)
	}()
	synctest.Wait()
	return p
}

func (s farServer) ask(request any) *pending {
	return s.begin(func() (any, error) { return s.do(request) })
}

func (s farServer) beginGet(key string) *pending {
	return s.begin(func() (any, error) {
		_, values, err := s.Range(s.t.Context(), &pb.RangeRequest{Key: []byte(key)})
		return string(slices.Concat(values...)), err
	})
}

// fly sends a request that must become a batch in flight.
func (s farServer) fly(request any) *pending {
	s.t.Helper()
	p := s.ask(request)
	p.sentBatch = s.nextBatch()
	return p
}

func (s farServer) nextBatch() *sentBatch {
	s.t.Helper()
	s.wantSent(1)
	return <-s.far.sent
}

func (s farServer) wantSent(want int) {
	s.t.Helper()
	if got := len(s.far.sent); got != want {
		s.t.Fatalf("got %d new batches in flight, want %d", got, want)
	}
}

// wantWritten checks the values of all published events.
func (s farServer) wantWritten(want ...string) {
	s.t.Helper()
	if got := s.writtenValues(); !slices.Equal(got, want) {
		s.t.Fatalf("published %q, want %q", got, want)
	}
}

func (s farServer) writtenValues() (values []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, ev := range s.events {
		values = append(values, string(ev.Value))
	}
	return values
}

func (p *pending) wantWaiting() {
	p.t.Helper()
	if synctest.Wait(); p.done.Load() {
		p.t.Fatalf("the call has returned too early: %v, %v", p.response, p.err)
	}
}

// want checks that the call has ended with this error, which may be nil. It returns the response.
func (p *pending) want(err error) any {
	p.t.Helper()
	if synctest.Wait(); !p.done.Load() {
		p.t.Fatal("the call still waits")
	}
	if !errors.Is(p.err, err) {
		p.t.Fatalf("got the error %v, want %v", p.err, err)
	}
	return p.response
}

// wantFound checks the value that a get or a create has found. A create that succeeds finds "".
func (p *pending) wantFound(want string) {
	p.t.Helper()
	got, _ := p.want(nil).(string)
	if txn, ok := p.response.(*pb.TxnResponse); ok && !txn.Succeeded {
		got = string(txn.Responses[0].GetResponseRange().Kvs[0].Value)
	}
	if got != want {
		p.t.Fatalf("found %q, want %q", got, want)
	}
}

package peer

import (
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/peer/peerpb"
)

var (
	// ErrNotSent means that a forwarded call never left this member.
	ErrNotSent = errors.New("peer: the call was not sent")
	// ErrLost means that a forwarded call was sent but not answered. It may have been executed.
	ErrLost = errors.New("peer: the connection broke before the response")
)

// A batch of calls or answers ends once its size reaches forwardBytes. So a batch may exceed that size by one call or answer.
const forwardBytes = 256 << 10

// forwarder sends calls to one member in batches, over one stream. Under load that is much cheaper than one gRPC call each.
type forwarder struct {
	conn *grpc.ClientConn

	mu      sync.Mutex
	seq     uint64
	queue   []*peerpb.Call
	pending map[uint64]*forwarded
	running bool
	wake    chan struct{} // capacity 1
}

type forwarded struct {
	answer *peerpb.Answer
	err    error
	sent   bool
	done   chan struct{}
}

func newForwarder(conn *grpc.ClientConn) *forwarder {
	return &forwarder{conn: conn, pending: map[uint64]*forwarded{}, wake: make(chan struct{}, 1)}
}

// Forward sends a call to another member and waits for the answer. The caller must not modify the request afterwards. The error is
// ErrNotSent, ErrLost or ctx.Err(). Forward sets c.Id.
func (n *Network) Forward(ctx context.Context, to uint64, c *peerpb.Call) (*peerpb.Answer, error) {
	p := n.peer(to)
	if p == nil {
		return nil, ErrNotSent
	}
	return p.forward.call(ctx, n.ctx, c)
}

// GiveUp fails the pending calls to a member, as if the connection had broken. Late answers are ignored.
func (n *Network) GiveUp(id uint64) {
	if p := n.peer(id); p != nil {
		p.forward.giveUp()
	}
}

func (f *forwarder) call(ctx, life context.Context, c *peerpb.Call) (*peerpb.Answer, error) {
	w := &forwarded{done: make(chan struct{})}
	f.mu.Lock()
	f.seq++
	c.Id = f.seq
	f.pending[c.Id] = w
	f.queue = append(f.queue, c)
	if !f.running {
		f.running = true
		go f.run(life)
	}
	f.mu.Unlock()
	wait.Nudge(f.wake)
	select {
	case <-w.done:
		return w.answer, w.err
	case <-ctx.Done():
		f.mu.Lock()
		delete(f.pending, c.Id)
		f.mu.Unlock()
		return nil, ctx.Err()
	}
}

// idleStream is how long a stream without calls is kept.
const idleStream = time.Minute

// run serves one stream until it breaks or has been idle for idleStream.
func (f *forwarder) run(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := peerpb.NewPeerClient(f.conn).Forward(ctx)
	if err != nil {
		f.end()
		return
	}
	broken := make(chan struct{})
	go func() {
		defer close(broken)
		for {
			a, err := stream.Recv()
			if err != nil {
				return
			}
			f.answered(a.GetAnswers())
		}
	}()
	idle := time.NewTimer(idleStream)
	defer idle.Stop()
	for {
		select {
		case <-f.wake:
		case <-broken:
			f.end()
			return
		case <-idle.C:
			if f.endIdle() {
				return
			}
		}
		idle.Reset(idleStream)
		for calls := f.nextBatch(); len(calls) > 0; calls = f.nextBatch() {
			if stream.Send(&peerpb.Calls{Calls: calls}) != nil {
				cancel()
				<-broken
				f.end()
				return
			}
		}
	}
}

// nextBatch dequeues the calls for the next message.
func (f *forwarder) nextBatch() []*peerpb.Call {
	f.mu.Lock()
	defer f.mu.Unlock()
	n, size := 0, 0
	for n < len(f.queue) && (n == 0 || size < forwardBytes) {
		c := f.queue[n]
		if w := f.pending[c.GetId()]; w != nil {
			w.sent = true
		}
		size += len(c.GetRequest())
		n++
	}
	calls := f.queue[:n:n]
	f.queue = f.queue[n:]
	return calls
}

func (f *forwarder) answered(answers []*peerpb.Answer) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, a := range answers {
		if w := f.pending[a.GetId()]; w != nil {
			delete(f.pending, a.GetId())
			w.answer = a
			close(w.done)
		}
	}
}

// end fails the pending calls after the stream has ended. The next call opens a new stream.
func (f *forwarder) end() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.failPending()
	f.running = false
}

// giveUp fails the pending calls, but keeps the stream.
func (f *forwarder) giveUp() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.failPending()
}

// failPending fails the pending calls and empties the queue. mu must be held.
func (f *forwarder) failPending() {
	for id, w := range f.pending {
		delete(f.pending, id)
		if w.err = ErrNotSent; w.sent {
			w.err = ErrLost
		}
		close(w.done)
	}
	f.queue = nil
}

// endIdle marks the stream as ended and returns true, unless a call is pending.
func (f *forwarder) endIdle() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(f.pending) > 0 || len(f.queue) > 0 {
		return false
	}
	f.running = false
	return true
}

// keptWorkers is how many goroutines a stream keeps for later calls. Growing the stacks of new ones would take a tenth of a leader's CPU time.
const keptWorkers = 128

// workers runs calls concurrently. Only one goroutine may call its methods.
type workers struct {
	handle  func(*peerpb.Call)
	idle    chan *peerpb.Call
	kept    int
	running sync.WaitGroup
}

// start never waits for an earlier call.
func (w *workers) start(c *peerpb.Call) {
	select {
	case w.idle <- c:
		return
	default:
	}
	if w.kept == keptWorkers {
		w.running.Go(func() { w.handle(c) })
		return
	}
	w.kept++
	w.running.Go(func() {
		for c := range w.idle {
			w.handle(c)
		}
	})
	w.idle <- c
}

// stop waits for the running calls. It must be called once.
func (w *workers) stop() {
	close(w.idle)
	w.running.Wait()
}

// Forward handles the calls concurrently, and sends the answers in batches.
func (s *server) Forward(stream grpc.BidiStreamingServer[peerpb.Calls, peerpb.Answers]) error {
	ctx, cancel := context.WithCancel(stream.Context())
	out := answers{wake: make(chan struct{}, 1)}
	running := workers{idle: make(chan *peerpb.Call), handle: func(c *peerpb.Call) {
		a, err := s.svc.Answer(ctx, c)
		if err != nil {
			a = &peerpb.Answer{Code: uint32(status.Code(err)), Text: status.Convert(err).Message()}
		}
		a.Id = c.GetId()
		out.add(a)
	}}
	stop := sync.OnceFunc(running.stop)
	defer stop()
	defer cancel()
	received, failed := readAhead(ctx, stream.Recv)
	for {
		select {
		case calls := <-received:
			for _, c := range calls.GetCalls() {
				running.start(c)
			}
		case <-out.wake:
			if err := out.flush(stream.Send); err != nil {
				return err
			}
		case <-failed:
			return nil
		case <-s.stopping:
			// Answer the running calls, but start no new ones.
			stop()
			if err := out.flush(stream.Send); err != nil {
				return err
			}
			return errStopping
		}
	}
}

// answers is the queue of unsent answers.
type answers struct {
	mu   sync.Mutex
	all  []*peerpb.Answer
	wake chan struct{}
}

func (a *answers) add(one *peerpb.Answer) {
	a.mu.Lock()
	a.all = append(a.all, one)
	a.mu.Unlock()
	wait.Nudge(a.wake)
}

// flush sends answers in batches until the queue is empty.
func (a *answers) flush(send func(*peerpb.Answers) error) error {
	for batch := a.nextBatch(); len(batch) > 0; batch = a.nextBatch() {
		if err := send(&peerpb.Answers{Answers: batch}); err != nil {
			return err
		}
	}
	return nil
}

func (a *answers) nextBatch() []*peerpb.Answer {
	a.mu.Lock()
	defer a.mu.Unlock()
	n, size := 0, 0
	for n < len(a.all) && (n == 0 || size < forwardBytes) {
		size += len(a.all[n].GetResponse())
		n++
	}
	some := a.all[:n:n]
	a.all = a.all[n:]
	return some
}

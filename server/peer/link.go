package peer

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"

	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/peer/peerpb"
)

// common is the state that the three links to a member share.
type common struct {
	id        uint64
	reports   *reports
	healthLog *healthLog
	presence  *presence
}

// link is one of the three connections to a member. The streams of the "control" and "appends" links carry Raft messages.
// The stream of the "calls" link carries only keep-alive messages and peer URLs.
type link struct {
	name         string // "control", "appends" or "calls"
	onDisconnect func() // called when an accepted stream ends; optional
	conn         *grpc.ClientConn
	queue        *queue
	common
	isControl   bool   // true for the "control" link, which probes the member on behalf of all three links
	back        func() // called by the control link when the member answers again
	onStreamEnd func() // called after a stream has ended
	// The function in this field returns this member's own URLs. Only the "calls" link sets the field.
	// That link sends the URLs on each new stream, and after each call of link.announce.
	at            func() *peerpb.Whereabouts
	announcements chan struct{}

	// active is link.since in Unix nanoseconds, for other goroutines to read. It is 0 without a stream.
	active atomic.Int64
	// tooOld is set from a stream on which the member has turned out too old, until the next stream is accepted or fails otherwise.
	tooOld atomic.Bool
	// socket is the newest network connection of link.conn.
	socket atomic.Pointer[net.Conn]

	// Only the goroutine that runs link.run uses these fields.
	since   time.Time // when the member accepted the stream; zero before that
	retries int       // streams in a row that have failed while the connection itself worked
	fails   int       // consecutive failures
}

func (l *link) send(m *raftpb.Message) { l.reports.reportLoss(l.id, l.queue.push(m)) }

// announce makes the link send this member's URLs.
func (l *link) announce() { wait.Nudge(l.announcements) }

// run keeps a stream open until ctx ends.
func (l *link) run(ctx context.Context) {
	for {
		err := l.stream(ctx)
		active := l.active.Swap(0)
		if ctx.Err() != nil {
			return
		}
		if active != 0 && l.onDisconnect != nil {
			l.onDisconnect()
		}
		l.reports.reportLoss(l.id, l.queue.drop())
		if err == nil {
			err = errEnded
		}
		if l.tooOld.Store(errors.Is(err, release.ErrTooOld)); l.tooOld.Load() {
			l.recordFailure(release.TooOld("the member " + hex(l.id)))
		} else {
			l.recordFailure(err)
			l.hangUpOnStranger()
		}
		l.onStreamEnd()
		if l.await(ctx) != nil {
			return
		}
		if l.conn.GetState() != connectivity.TransientFailure {
			l.queue.accept()
		}
	}
}

// hangUpOnStranger closes a working connection on which streams keep being refused. The next attempt then resolves the name again.
// A cached address may belong to another server by now, and gRPC would keep that connection for ever.
func (l *link) hangUpOnStranger() {
	const patience = 4
	if socket := l.socket.Load(); socket != nil && l.since.IsZero() && l.fails%patience == 0 && l.conn.GetState() == connectivity.Ready {
		_ = (*socket).Close()
	}
}

// errEnded means that the other member ended a stream without an error.
var errEnded = errors.New("the member has ended the stream")

// recordFailure records and logs why a stream ended or failed to open. If the whole member is down, only the control link logs.
func (l *link) recordFailure(err error) {
	l.healthLog.streamDown(l.name)
	if l.wasStable() {
		l.fails = 0
	}
	l.fails++
	switch {
	case !l.isControl && (l.fails < 3 || !l.presence.answers()):
		// Log nothing. If the member is down, the control link notices before this link's third attempt, and logs the reason.
	case l.since.IsZero():
		l.healthLog.failed(l.name, "prober detected unhealthy status", err)
	default:
		l.healthLog.failed(l.name, "lost TCP streaming connection with remote peer", err)
	}
}

// wasStable reports whether the last stream lasted long enough to count as working.
func (l *link) wasStable() bool { return !l.since.IsZero() && time.Since(l.since) > lastBackoff }

// tried records the result of the control link's attempt to open a stream, and calls l.back if the member is reachable again.
// On the other links, tried does nothing.
func (l *link) tried(err error) {
	if l.isControl && l.presence.set(err) {
		l.back()
	}
}

var streamBackoff = wait.Backoff{First: firstBackoff, Max: lastBackoff}

// await pauses before the next attempt to open a stream. If the connection itself works, the pause grows exponentially.
// If the connection is down, await waits up to a second for gRPC to reconnect.
// If gRPC has not reconnected by then, the next attempt fails at once with the latest dial error.
func (l *link) await(ctx context.Context) error {
	if state := l.conn.GetState(); state == connectivity.TransientFailure {
		// gRPC stays in TransientFailure until it has a connection. So a change of the state means that gRPC has reconnected.
		l.retries = 0
		waitCtx, cancel := context.WithTimeout(ctx, lastBackoff)
		defer cancel()
		l.conn.WaitForStateChange(waitCtx, state)
		return ctx.Err()
	}
	pause := streamBackoff.Pause(l.retries)
	l.retries++
	wait.Sleep(ctx, pause)
	return ctx.Err()
}

// stream opens a stream and sends messages until the stream ends.
func (l *link) stream(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	l.since = time.Time{}
	// The call of Messages blocks while gRPC connects. It fails if the attempt to connect fails.
	s, err := peerpb.NewPeerClient(l.conn).Messages(ctx)
	l.tried(err)
	if err != nil {
		return err
	}
	l.queue.accept() // reopen the queue, in case an earlier failed attempt left it closed
	began, ended := make(chan struct{}), make(chan error, 1)
	go func() {
		if header, err := s.Header(); err == nil && len(header.Get(keyFrom)) > 0 {
			if err := checkVersion(ctx, l.conn, header); err != nil {
				ended <- err
				return
			}
			close(began)
		}
		for {
			if _, err := s.Recv(); err != nil {
				ended <- err
				return
			}
		}
	}()
	err = l.pump(ctx, s, began, ended)
	cancel()
	if errors.Is(err, errSend) {
		err = <-ended
	}
	if l.isControl && l.conn.GetState() != connectivity.Ready {
		l.presence.invalidate()
	}
	if l.wasStable() {
		l.retries = 0
	}
	return err
}

// errSend means that Send failed, or that the stream's context ended. Recv returns the reason.
var errSend = errors.New("the stream has ended")

func (l *link) pump(ctx context.Context, s grpc.BidiStreamingClient[peerpb.Message, peerpb.Pulse], began <-chan struct{}, ended chan error) error {
	var batch []*raftpb.Message
	var streamUp <-chan time.Time
	var queued <-chan struct{} // nil until the member's version is checked
	if l.at != nil {
		l.announce()
	}
	for {
		select {
		case <-queued:
		case <-l.announcements:
			if at := l.at(); at != nil && s.Send(&peerpb.Message{At: at}) != nil {
				return errSend
			}
			continue
		case <-began:
			began, queued = nil, l.queue.wake
			streamUp = l.streamAccepted()
			continue
		case <-streamUp:
			l.healthLog.streamUp(l.name)
			continue
		case err := <-ended:
			return err
		case <-ctx.Done():
			return errSend
		}
		for {
			if batch = l.queue.nextBatch(batch[:0]); len(batch) == 0 {
				break
			}
			if s.Send(&peerpb.Message{Raft: batch, Checksum: entriesChecksum(batch)}) != nil {
				l.queue.dropped(len(batch))
				return errSend
			}
			clear(batch)
			l.queue.sent()
		}
	}
}

// streamAccepted records that the member has accepted the stream. The returned channel fires when the stream may be logged as healthy.
// Normally the channel fires at once. After an outage it fires one second later, because the new stream may also fail soon.
func (l *link) streamAccepted() <-chan time.Time {
	l.tooOld.Store(false)
	l.since = time.Now()
	l.active.Store(l.since.UnixNano())
	if l.healthLog.troubled() {
		return time.After(lastBackoff)
	}
	return time.After(0)
}

const (
	// The limits of a queue. An empty queue accepts a message of any size.
	maxQueued      = 4096
	maxQueuedBytes = 64 << 20
	// The limits of one gRPC message.
	maxBatch      = 64
	maxBatchBytes = 1 << 20
)

// queue holds the outgoing messages of one stream. The queue never blocks, and drops messages when it is full.
type queue struct {
	wake    chan struct{}      // signaled after a push
	dropped func(messages int) // counts dropped messages; must not block

	mu           sync.Mutex
	messages     []sized
	bytes        int
	refuses      bool // push drops all messages, because no stream is open or being opened
	lossReported bool // a loss was reported, and nothing was sent since
	hasSnapshot  bool // a MsgSnap was queued since the stream last broke
}

type sized struct {
	message *raftpb.Message
	size    int
}

func newQueue() *queue { return &queue{wake: make(chan struct{}, 1), dropped: func(int) {}} }

// sizeOf estimates the size of m. The exact size costs too much to compute.
func sizeOf(m *raftpb.Message) int {
	size := 64 + len(m.GetContext()) + len(m.GetSnapshot().GetData())
	for _, e := range m.GetEntries() {
		size += 32 + len(e.GetData())
	}
	return size
}

// loss says what must be reported after messages were dropped.
type loss struct{ unreachable, snapshot bool }

// push queues or drops m.
func (q *queue) push(m *raftpb.Message) loss {
	s := sized{m, sizeOf(m)}
	snapshot := m.GetType() == raftpb.MsgSnap
	q.mu.Lock()
	defer q.mu.Unlock()
	full := len(q.messages) >= maxQueued || len(q.messages) > 0 && q.bytes+s.size > maxQueuedBytes
	if q.refuses || full {
		q.dropped(1)
		return loss{unreachable: q.firstLoss(), snapshot: snapshot}
	}
	q.messages = append(q.messages, s)
	q.bytes += s.size
	q.hasSnapshot = q.hasSnapshot || snapshot
	wait.Nudge(q.wake)
	return loss{}
}

// firstLoss records a loss, and reports whether it is the first since the last send. q.mu must be held.
func (q *queue) firstLoss() bool {
	first := !q.lossReported
	q.lossReported = true
	return first
}

// nextBatch dequeues the next messages and appends them to batch.
func (q *queue) nextBatch(batch []*raftpb.Message) []*raftpb.Message {
	q.mu.Lock()
	defer q.mu.Unlock()
	n, bytes := 0, 0
	for n < len(q.messages) && n < maxBatch && (n == 0 || bytes+q.messages[n].size <= maxBatchBytes) {
		batch = append(batch, q.messages[n].message)
		bytes += q.messages[n].size
		n++
	}
	q.messages = slices.Delete(q.messages, 0, n)
	q.bytes -= bytes
	return batch
}

// sent records a successful send, so that the next loss is reported again.
func (q *queue) sent() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.lossReported = false
}

// drop empties the queue after the stream broke. The queue then refuses messages until queue.accept is called.
func (q *queue) drop() loss {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.dropped(len(q.messages))
	q.messages, q.bytes, q.refuses = nil, 0, true
	l := loss{unreachable: q.firstLoss(), snapshot: q.hasSnapshot}
	q.hasSnapshot = false
	return l
}

func (q *queue) accept() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.refuses = false
}

// presence records whether a member answers on the control connection. The other two connections dial only while the member answers. So a
// member that is down is probed by one connection instead of three.
type presence struct {
	mu      sync.Mutex
	known   chan struct{} // closed once an attempt to connect has succeeded or failed
	decided bool          // true while the channel presence.known is closed
	away    error         // why the member does not answer; nil if it does
}

func newPresence() *presence { return &presence{known: make(chan struct{})} }

// set records the result of an attempt to connect. It reports whether the member was down and is now back.
func (p *presence) set(err error) (back bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	back = p.away != nil && err == nil
	p.away = nil
	if err != nil {
		// Keep only the error's text. The other two connections return p.away as their dial error. If that error were a gRPC status,
		// gRPC would fail even the calls that are meant to wait for a connection.
		p.away = errors.New(reasonOf(err))
	}
	if !p.decided {
		p.decided = true
		close(p.known)
	}
	return back
}

// invalidate marks the member's state as unknown after the control connection breaks. The other connections then wait for presence.set.
func (p *presence) invalidate() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.decided && p.away == nil {
		p.decided, p.known = false, make(chan struct{})
	}
}

// answers reports whether the member is known to answer.
func (p *presence) answers() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.decided && p.away == nil
}

// wait returns nil if the member may be dialed. Otherwise it returns the reason why the member is unreachable.
// It blocks only while the control link makes its first attempt to connect or reconnect.
// After that attempt, calls to a member that is down fail at once.
func (p *presence) wait(ctx context.Context) error {
	p.mu.Lock()
	known := p.known
	p.mu.Unlock()
	select {
	case <-known:
	case <-ctx.Done():
		return ctx.Err()
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.away
}

package peer

import (
	"slices"
	"sync"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/internal/base/wait"
)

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

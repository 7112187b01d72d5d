package peer

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/test/kit/await"
)

// tally is a Counter for tests.
type tally struct {
	sent, received, sendFailed, receiveFailed, disconnected, trips atomic.Int64
}

func (c *tally) Sent(bytes int)          { c.sent.Add(int64(bytes)) }
func (c *tally) Received(bytes int)      { c.received.Add(int64(bytes)) }
func (c *tally) SendFailed(messages int) { c.sendFailed.Add(int64(messages)) }
func (c *tally) ReceiveFailed()          { c.receiveFailed.Add(1) }
func (c *tally) Disconnected()           { c.disconnected.Add(1) }
func (c *tally) RoundTrip(time.Duration) { c.trips.Add(1) }

// Both ends count bytes, and neither receives more than the other sent. Dropped messages and broken connections are counted too.
func TestTraffic(t *testing.T) {
	var here, there tally
	m := start(t, memberOptions{GuardOptions: GuardOptions{Count: func(id uint64) Counter {
		if id != self {
			t.Errorf("a call of member %x", id)
		}
		return &there
	}}})
	n := NewNetwork(NetworkOptions{Cluster: testCluster, Self: self, Count: func(id uint64) Counter {
		if id != other {
			t.Errorf("traffic with member %x", id)
		}
		return &here
	}})
	t.Cleanup(n.Close)
	n.SetPeers(map[uint64][]string{other: {m.url}})
	reach(t, n, m, 1)
	const size = 1 << 20
	n.Send([]*raftpb.Message{appendOf(1, size)})
	for await.Value(t, "the message", m.got).GetType() != raftpb.MsgApp {
	}
	await.Until(t, "a round trip and the connection for calls", func() bool { return here.trips.Load() > 0 && !n.ActiveSince(other).IsZero() })
	await.Until(t, "the count of the bytes", func() bool { return here.sent.Load() >= size && here.received.Load() > 0 })
	failed := here.sendFailed.Load()
	m.stop()
	await.Until(t, "the break", func() bool { return n.ActiveSince(other).IsZero() })
	await.Until(t, "the count of the break", func() bool { return here.disconnected.Load() > 0 })
	if there.received.Load() < size {
		t.Errorf("%d bytes sent, of which %d came", here.sent.Load(), there.received.Load())
	}
	// Allow for uncounted bytes: package listen sends an empty SETTINGS frame (9 bytes) on each of the 3 connections.
	const greetings = 3 * 9
	// Poll instead of checking once. The sender counts bytes only after Write returns, so the receiver may count them first.
	await.Until(t, "no more bytes received than sent", func() bool {
		return there.received.Load() <= here.sent.Load() && here.received.Load() <= there.sent.Load()+greetings
	})
	await.Until(t, "messages that are dropped", func() bool {
		n.Send([]*raftpb.Message{heartbeat(2)})
		return here.sendFailed.Load() > failed
	})
	if there.disconnected.Load() != 0 || here.receiveFailed.Load() != 0 {
		t.Errorf("got %d remote disconnects and %d local receive failures, want 0", there.disconnected.Load(), here.receiveFailed.Load())
	}
}

// busy is a Service that rejects every message.
type busy struct{ *service }

func (busy) Deliver(context.Context, *raftpb.Message) error {
	return status.Error(codes.ResourceExhausted, "busy")
}

// A message that Deliver rejects is counted.
func TestReceiveFailed(t *testing.T) {
	var there tally
	m := start(t, memberOptions{GuardOptions: GuardOptions{Count: func(uint64) Counter { return &there }}, busy: true})
	n, _ := network(t, nil, m.url)
	await.Until(t, "a message that fails", func() bool {
		n.Send([]*raftpb.Message{heartbeat(1)})
		return there.receiveFailed.Load() > 0
	})
}

// Every dropped message is counted, even if the loss is not reported.
func TestQueueCounts(t *testing.T) {
	q := newQueue()
	lost := 0
	q.dropped = func(n int) { lost += n }
	for range 3 {
		q.push(heartbeat(1))
	}
	if q.nextBatch(nil); lost != 0 {
		t.Errorf("dropped %d, want 0", lost)
	}
	q.push(heartbeat(1))
	q.push(heartbeat(1))
	if q.drop(); lost != 2 {
		t.Errorf("dropped %d, want 2", lost)
	}
	for range 3 {
		q.push(heartbeat(1))
	}
	if lost != 5 {
		t.Errorf("dropped %d, want 5", lost)
	}
	q.accept()
	if q.push(heartbeat(1)); lost != 5 {
		t.Error("a queued message was counted as dropped")
	}
}

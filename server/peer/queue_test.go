package peer

import (
	"testing"

	"go.etcd.io/raft/v3/raftpb"
)

func TestQueueBounds(t *testing.T) {
	q := newQueue()
	if l := q.push(appendOf(0, maxQueuedBytes+1)); l != (loss{}) {
		t.Error("an empty queue dropped a large message")
	}
	if l := q.push(heartbeat(1)); !l.unreachable {
		t.Error("no loss was reported above maxQueuedBytes")
	}
	if l := q.push(heartbeat(1)); l != (loss{}) {
		t.Error("a loss was reported twice")
	}
	if batch := q.nextBatch(nil); len(batch) != 1 || q.bytes != 0 {
		t.Errorf("%d messages, %d bytes left, want 1 and 0", len(batch), q.bytes)
	}
	q.sent()
	for i := range maxQueued {
		if l := q.push(appendOf(uint64(i), 0)); l != (loss{}) {
			t.Fatalf("message %d was dropped", i)
		}
	}
	if l := q.push(heartbeat(1)); !l.unreachable {
		t.Error("no loss was reported above maxQueued")
	}
	next := uint64(0)
	for batch := q.nextBatch(nil); len(batch) > 0; batch = q.nextBatch(batch[:0]) {
		if len(batch) > maxBatch {
			t.Errorf("%d messages in a batch", len(batch))
		}
		for _, m := range batch {
			if m.GetIndex() != next {
				t.Fatalf("index %d, want %d", m.GetIndex(), next)
			}
			next++
		}
	}
	if next != maxQueued || q.bytes != 0 {
		t.Errorf("%d messages, %d bytes left, want maxQueued and 0", next, q.bytes)
	}
}

func TestQueueBatchBytes(t *testing.T) {
	q := newQueue()
	for range 4 {
		q.push(appendOf(1, maxBatchBytes/2))
	}
	if got := len(q.nextBatch(nil)); got != 1 {
		t.Errorf("got %d messages in a batch, want 1: two exceed maxBatchBytes with their overhead", got)
	}
}

func TestQueueBreak(t *testing.T) {
	q := newQueue()
	q.push(&raftpb.Message{Type: raftpb.MsgSnap.Enum()})
	q.nextBatch(nil)
	q.sent()
	if l := q.drop(); l != (loss{unreachable: true, snapshot: true}) {
		t.Errorf("drop = %+v, want both losses", l)
	}
	if l := q.push(&raftpb.Message{Type: raftpb.MsgSnap.Enum()}); l != (loss{snapshot: true}) {
		t.Errorf("push without a stream = %+v, want only the snapshot loss", l)
	}
	if l := q.drop(); l != (loss{}) {
		t.Errorf("second drop = %+v, want no loss", l)
	}
	q.accept()
	if l := q.push(heartbeat(1)); l != (loss{}) || len(q.nextBatch(nil)) != 1 {
		t.Errorf("push after accept = %+v, want the message queued", l)
	}
}

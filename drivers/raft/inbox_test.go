package raft

import (
	"errors"
	"testing"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/test/kit/simtime"
)

// While the Raft loop is blocked, the inbox stays within its limits and never blocks a sender. The member recovers afterwards.
func TestInboxOverflow(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		id, _ := c.leader(0)
		slow := id%3 + 1
		l := c.log(slow)
		n := l.node.Load()
		hold, held := make(chan struct{}), make(chan struct{})
		n.work <- func() { close(held); <-hold }
		<-held
		message := func(kind raftpb.MessageType, entries ...*raftpb.Entry) *raftpb.Message {
			return &raftpb.Message{Type: &kind, From: new(id), To: new(slow), Term: new(uint64(1)), Entries: entries}
		}
		large := &raftpb.Entry{Data: make([]byte, maxMessage)}
		busy := 0
		for range 4 * inboxBytes / maxMessage {
			switch err := l.Deliver(message(raftpb.MsgApp, large)); {
			case errors.Is(err, ErrBusy):
				busy++
			case err != nil:
				t.Error(err)
			}
		}
		if busy < 3*inboxBytes/maxMessage {
			t.Errorf("%d messages were dropped, want at least three quarters", busy)
		}
		for range 2 * inboxSize {
			if err := l.Deliver(message(raftpb.MsgHeartbeat)); err != nil {
				t.Fatal(err)
			}
		}
		if err := l.Deliver(message(raftpb.MsgSnap)); !errors.Is(err, ErrBusy) {
			t.Errorf("Deliver(MsgSnap) = %v, want ErrBusy", err)
		}
		n.inbox.mu.Lock()
		if n.inbox.bytes > inboxBytes || len(n.inbox.messages) > inboxSize {
			t.Errorf("%d messages of %d bytes wait", len(n.inbox.messages), n.inbox.bytes)
		}
		n.inbox.mu.Unlock()
		close(hold)
		c.same(id, slow, c.put(10))
	})
}

// Only an empty inbox accepts an oversized message.
func TestInboxLarge(t *testing.T) {
	b := newInbox()
	m := &raftpb.Message{Entries: []*raftpb.Entry{{Data: make([]byte, inboxBytes)}}}
	if err := b.push(m); err != nil {
		t.Error(err)
	}
	if err := b.push(m); !errors.Is(err, ErrBusy) {
		t.Error(err)
	}
	if got := b.takeAll(); len(got) != 1 {
		t.Errorf("takeAll returned %d messages, want 1", len(got))
	}
	if err := b.push(m); err != nil {
		t.Error(err)
	}
}

package raft

import (
	"errors"
	"sync"

	"go.etcd.io/raft/v3/raftpb"
)

// ErrBusy means that the inbox was full and an important message was dropped. The sender should call Unreachable.
var ErrBusy = errors.New("raft: messages arrive faster than they are processed")

// The limits of the inbox. An empty inbox accepts a message of any size.
const (
	inboxSize  = 4096
	inboxBytes = 2 * maxInflightBytes
)

// inbox queues messages from other members for the loop, and never blocks. A full inbox drops messages, which Raft tolerates.
type inbox struct {
	wake chan struct{} // signaled after a push

	mu       sync.Mutex
	messages []*raftpb.Message
	bytes    int
}

func newInbox() *inbox { return &inbox{wake: make(chan struct{}, 1)} }

// sizeOf estimates the memory that m uses.
func sizeOf(m *raftpb.Message) int {
	size := 64 + len(m.GetContext()) + len(m.GetSnapshot().GetData())
	for _, e := range m.GetEntries() {
		size += 32 + len(e.GetData())
	}
	return size
}

// push queues m, or drops m if the inbox is full. It returns ErrBusy if the sender must be told that m was dropped.
func (b *inbox) push(m *raftpb.Message) error {
	size := sizeOf(m)
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.messages) >= inboxSize || len(b.messages) > 0 && b.bytes+size > inboxBytes {
		// The sender assumes that entries and snapshots arrive, so report their loss. The sender repeats other messages anyway.
		if len(m.GetEntries()) > 0 || m.GetType() == raftpb.MsgSnap {
			return ErrBusy
		}
		return nil
	}
	b.messages = append(b.messages, m)
	b.bytes += size
	select {
	case b.wake <- struct{}{}:
	default:
	}
	return nil
}

func (b *inbox) takeAll() []*raftpb.Message {
	b.mu.Lock()
	defer b.mu.Unlock()
	all := b.messages
	b.messages, b.bytes = nil, 0
	return all
}

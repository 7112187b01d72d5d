package budget

import (
	"context"
	"sync/atomic"

	"google.golang.org/grpc/mem"
)

// gRPC queues a message, and frees each of its buffers once it is written. So Hold learns from the calls of Free what is left. gRPC
// also frees the buffers if it refuses the message, or if the stream is reset or passes its deadline. It never calls Free in two cases:
//
//  1. The connection ends while the message is being written. Client.Close frees that room.
//  2. The stream is reset just before the message is queued. piece.Free detects that.
//
// gRPC frees a message as soon as it has compressed it, and queues the copy. So a message that is held must not be compressed.

// Hold keeps the room for an encoded message until gRPC has written or dropped it. It takes ownership of data. The caller must pass
// the result to gRPC, on the stream whose context is ctx.
func (r *Room) Hold(ctx context.Context, data mem.BufferSlice) mem.BufferSlice {
	size := int64(data.Len())
	if r.client.token != "" {
		// The relay reads the message at once. It then needs the room for its own copies.
		r.update(func() { r.relayed += size * r.client.weight })
		return data
	}
	m := &message{room: r, ended: ctx.Err, unsent: size}
	r.update(func() { r.unsent += size })
	out := make(mem.BufferSlice, 0, int(size/step)+len(data))
	for _, whole := range data {
		n := whole.Len()
		pieces := make([]piece, (n+step-1)/step)
		for i := range pieces {
			p := &pieces[i]
			p.Buffer, p.message = whole.Slice(i*step, min((i+1)*step, n)), m
			if i == len(pieces)-1 {
				p.frees = int64(n)
			}
			p.refs.Store(1)
			out = append(out, p)
		}
		whole.Free()
	}
	return out
}

// message is the state that the pieces of one call of Hold share.
type message struct {
	room   *Room
	ended  func() error // the Err method of the stream's context
	queued atomic.Bool  // Free has been called on a piece, so gRPC has queued or refused the message
	unsent int64        // guarded by Budget.mu
}

// release frees the room of up to n bytes.
func (m *message) release(n int64) {
	m.room.update(func() {
		n = min(n, m.unsent)
		m.unsent -= n
		m.room.unsent -= n
	})
}

// piece is one step of a buffer. It counts gRPC's references itself, and has one reference to the buffer.
type piece struct {
	mem.Buffer
	message *message
	refs    atomic.Int32
	// frees is the size of the whole buffer in its last piece, and 0 in the others. The memory is in use until the last piece is freed.
	frees int64
}

// Ref implements mem.Buffer.
func (p *piece) Ref() { p.refs.Add(1) }

// Free implements mem.Buffer.
func (p *piece) Free() {
	m := p.message
	// The first Free comes before the call finishes, because SendMsg frees its own reference. If the stream has ended by then, it
	// was reset, and gRPC may drop the message without Free. A later reset finds the message in the queue, and frees it.
	if m.queued.CompareAndSwap(false, true) && m.ended() != nil {
		m.release(1 << 62)
	}
	if p.refs.Add(-1) != 0 {
		return
	}
	p.Buffer.Free()
	p.Buffer = nil // the other pieces would keep the memory alive
	m.room.client.progress.Add(1)
	if p.frees > 0 {
		m.release(p.frees)
	}
}

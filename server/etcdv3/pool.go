package etcdv3

import (
	"math/bits"
	"sync"
)

// bufferPool recycles the buffers of answers. gRPC's own pool clears each buffer, and has no size between 32 KiB and 1 MiB. This one
// clears nothing, so a buffer holds an earlier answer: its user must write every byte that it sends.
type bufferPool struct {
	sizes [largestPooled + 1]sync.Pool // by the logarithm of the capacity
}

// largestPooled is the logarithm of the largest capacity that is recycled.
const largestPooled = 21

var answerBuffers bufferPool

// Get implements mem.BufferPool.
func (p *bufferPool) Get(length int) *[]byte {
	size := bits.Len(uint(max(length, 1) - 1))
	if size > largestPooled {
		return new(make([]byte, length))
	}
	if buf, ok := p.sizes[size].Get().(*[]byte); ok {
		*buf = (*buf)[:length]
		return buf
	}
	return new(make([]byte, length, 1<<size))
}

// Put implements mem.BufferPool.
func (p *bufferPool) Put(buf *[]byte) {
	if size := bits.Len(uint(cap(*buf))) - 1; size <= largestPooled && cap(*buf) == 1<<size {
		p.sizes[size].Put(buf)
	}
}

package logging

import (
	"context"
	"log/slog"
	"sync"
	"time"
)

// This file keeps a log output that hangs from holding up those who log.
//
// Records keep their order. A full queue drops new records, and later says how many. The queue has a goroutine only while it has records.

// maxRecords limits the queue.
const maxRecords = 4096

// Queued returns a logger that passes its records to another one in the background. flush waits until the queue is empty.
func Queued(out *slog.Logger) (_ *slog.Logger, flush func()) {
	q := &queue{out: out.Handler()}
	return slog.New(handler{out.Handler(), q}), q.flush
}

type handler struct {
	slog.Handler
	queue *queue
}

func (h handler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return handler{h.Handler.WithAttrs(attrs), h.queue}
}

func (h handler) WithGroup(name string) slog.Handler {
	return handler{h.Handler.WithGroup(name), h.queue}
}

func (h handler) Handle(_ context.Context, r slog.Record) error {
	h.queue.add(item{h.Handler, r.Clone()})
	return nil
}

type item struct {
	to     slog.Handler
	record slog.Record
}

type queue struct {
	out slog.Handler

	mu      sync.Mutex
	items   []item
	dropped int
	empty   chan struct{} // nil unless drain runs, which closes it
}

func (q *queue) add(i item) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.items) >= maxRecords {
		q.dropped++
		return
	}
	q.items = append(q.items, i)
	if q.empty == nil {
		q.empty = make(chan struct{})
		go q.drain()
	}
}

func (q *queue) drain() {
	for items := q.take(); len(items) > 0; items = q.take() {
		for _, i := range items {
			_ = i.to.Handle(context.Background(), i.record) // a slog.Logger ignores the error too
		}
	}
}

// take empties the queue. If there is nothing to take, drain must return.
func (q *queue) take() []item {
	q.mu.Lock()
	defer q.mu.Unlock()
	items := q.items
	if q.dropped > 0 {
		r := slog.NewRecord(time.Now(), slog.LevelWarn, "the log's output was too slow, so messages were dropped", 0)
		r.Add("dropped", q.dropped)
		items = append(items, item{q.out, r})
	}
	q.items, q.dropped = nil, 0
	if len(items) == 0 {
		close(q.empty)
		q.empty = nil
	}
	return items
}

func (q *queue) flush() {
	q.mu.Lock()
	empty := q.empty
	q.mu.Unlock()
	if empty != nil {
		<-empty
	}
}

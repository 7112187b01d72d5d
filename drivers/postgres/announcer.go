package postgres

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// announcer sends the announcements of a Database's logs together. It keeps their order, so none can undo a later leave.
type announcer struct {
	hurry chan struct{}

	mu      sync.Mutex
	queue   []*announcement
	running bool
}

type announcement struct {
	share
	urgent bool // it does not wait for others
	done   chan struct{}
	failed error // the error of the whole transaction
}

// presence is what an announcement says, apart from the position.
type presence struct {
	id       uint64
	instance drivers.BatchID
	info     string
	leaving  bool
}

// announceTogether runs the statements of an announcement with those of other logs. If they had to be left out, ok is false, and the
// caller must run them alone. An announcement that only repeats the last one waits a moment for others.
func (l *Log) announceTogether(ctx context.Context, self drivers.Server, statements []statement) (alive []drivers.Server, ok bool, err error) {
	t, says := &l.tenancy, presence{self.ID, self.Instance, string(self.Info), self.Leaving}
	if t.announcesAlone.Load() {
		return nil, false, nil
	}
	last := t.announced.Swap(&says)
	a := &announcement{statements: statements, urgent: self.Leaving || last == nil || *last != says, done: make(chan struct{})}
	if err := l.db.enqueue(a); err != nil {
		return nil, true, err
	}
	select {
	case <-a.done:
	case <-ctx.Done():
		err = ctx.Err()
	case <-l.closed:
		err = drivers.ErrClosed
	}
	switch {
	case err != nil:
		if !self.Leaving { // a late leave is better than none
			l.db.announcer.withdraw(a)
		}
		return nil, true, err
	case a.failed != nil:
		return nil, true, a.failed
	case a.err != nil:
		return nil, false, nil
	}
	for _, row := range a.rows {
		s, err := decodeServer(row)
		if err != nil {
			return nil, true, err
		}
		alive = append(alive, s)
	}
	return alive, true, nil
}

func (db *Database) enqueue(a *announcement) error {
	q := &db.announcer
	q.mu.Lock()
	defer q.mu.Unlock()
	if !q.running {
		if err := db.own.begin(context.Background()); err != nil {
			return err
		}
		q.running = true
		go db.announceAll()
	}
	if q.queue = append(q.queue, a); a.urgent {
		wait.Nudge(q.hurry)
	}
	return nil
}

func (q *announcer) withdraw(a *announcement) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.queue = slices.DeleteFunc(q.queue, func(b *announcement) bool { return a == b })
}

// next takes the announcements for one transaction. If there are none, the caller must end.
func (q *announcer) next() []*announcement {
	q.mu.Lock()
	defer q.mu.Unlock()
	n := min(len(q.queue), togetherLogs)
	taken := slices.Clone(q.queue[:n])
	q.queue, q.running = slices.Delete(q.queue, 0, n), n > 0
	if len(q.queue) > 0 {
		wait.Nudge(q.hurry)
	}
	return taken
}

// announceAll sends announcements until the queue is empty.
func (db *Database) announceAll() {
	defer db.own.end()
	for {
		select {
		case <-time.After(db.own.opts.PollListening / 4):
		case <-db.announcer.hurry:
		case <-db.own.closed:
		}
		taken := db.announcer.next()
		if len(taken) == 0 {
			return
		}
		var shares []*share
		for _, a := range taken {
			shares = append(shares, &a.share)
		}
		err := db.together(context.Background(), shares)
		for _, a := range taken {
			a.failed = err
			close(a.done)
		}
	}
}

package standby

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/semaphore"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/memlimit"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// So many responses of the watch may wait in memory, with so many bytes. A larger response waits alone. A full queue holds the watch up.
const receivedAhead, receivedBytes = 1024, 8 << 20

// feed is a watch of all keys of the source. It delivers each response that has events in order, and then why the watch ended.
// A response has only whole revisions.
//
// A feed may begin with a spool, whose responses come first. While that is open, a watch that breaks is replaced, because the source
// may have compacted the spool's revisions. The feed then delivers the response that begins the new watch, and the last
// revision again.
type feed struct {
	spool    spool
	received chan *pb.WatchResponse
	room     *semaphore.Weighted // the bytes that are free in received
	capacity int64
	err      error // set before received is closed
	stop     func()
	from     int64 // the revision at which the next watch begins
	replaced bool  // the first watch has ended
}

func newFeed(file *scratch, responses int, bytes int64) *feed {
	return &feed{spool: spool{to: file}, received: make(chan *pb.WatchResponse, responses), room: semaphore.NewWeighted(bytes), capacity: bytes}
}

// openFeed starts a watch that includes the revision "from". The file for the spool may be nil. The caller must close the feed.
func (s *Standby) openFeed(ctx context.Context, l *link, from int64, file *scratch) *feed {
	size := s.opts.Source.Machine.Size
	f := newFeed(file, size(receivedAhead), int64(size(memlimit.Scaled(receivedBytes))))
	f.from = from
	ctx, f.stop = context.WithCancel(ctx)
	go func() {
		defer close(f.received)
		f.err = contain.Call(ctx, func() error { return s.fill(ctx, f, l) })
	}()
	return f
}

func (f *feed) close() {
	f.stop()
	for range f.received {
	}
	f.spool.close()
}

func (s *Standby) fill(ctx context.Context, f *feed, l *link) error {
	pauses := wait.Backoff{First: tick, Max: pollEvery}
	err := s.watch(ctx, f, l)
	for failed := 1; !errors.Is(err, errBehind) && f.spooling() && wait.Sleep(ctx, pauses.Pause(failed)); failed++ {
		if l, _ := s.source.connected(l.about.cluster); l != nil {
			err = s.watch(ctx, f, l)
		}
	}
	return err
}

func (f *feed) spooling() bool {
	open, _ := f.spool.state()
	return open
}

func (f *feed) deliver(ctx context.Context, r *pb.WatchResponse) error {
	if added, err := f.spool.add(r); added || err != nil {
		return err
	}
	if err := f.room.Acquire(ctx, f.weight(r)); err != nil {
		return err
	}
	select {
	case f.received <- r:
		return nil
	case <-ctx.Done():
		f.room.Release(f.weight(r))
		return ctx.Err()
	}
}

func (f *feed) weight(r *pb.WatchResponse) int64 { return min(bytesOf(r), f.capacity) }

// bytesOf estimates the memory of a response.
func bytesOf(r *pb.WatchResponse) (bytes int64) {
	for _, e := range r.Events {
		bytes += int64(changeBytes + len(e.Kv.GetKey()) + len(e.Kv.GetValue()))
	}
	return bytes
}

// next waits for the next response.
func (f *feed) next(ctx context.Context) (*pb.WatchResponse, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if r, err := f.spool.next(); r != nil || err != nil {
		return r, err
	}
	select {
	case r, ok := <-f.received:
		if !ok {
			return nil, f.err
		}
		f.room.Release(f.weight(r))
		return r, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// idle reports whether no response is waiting. It is also true at the end of the spool, which must be committed before it closes.
func (f *feed) idle() bool {
	if open, waiting := f.spool.state(); open {
		return !waiting
	}
	return len(f.received) == 0
}

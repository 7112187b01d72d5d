package load

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/test/conformance/history"
)

// watcher is one watch on a stream.
type watcher struct {
	conn    int
	request *pb.WatchCreateRequest
	began   time.Time
	next    int64 // it has all events before this revision
	teaches bool  // it gets all events, and so extends the model
	// These are the time and the revision of the last progress notification.
	notified   time.Time
	notifiedOf int64
}

// closeTogether is far below any interval of periodic notifications. So only eager progress sends two within that time.
const closeTogether = 100 * time.Millisecond

func (w *watcher) String() string {
	return fmt.Sprintf("the watch {%v} on machine %d since %s", w.request, w.conn, clock(w.began))
}

func (w *watcher) wants(ev *mvccpb.Event) bool {
	r, key := w.request, ev.Kv.Key
	inRange := bytes.Equal(key, r.Key) || bytes.Compare(key, r.Key) > 0 && bytes.Compare(key, r.RangeEnd) < 0
	return inRange && (len(r.Filters) == 0 || ev.Type == mvccpb.Event_DELETE)
}

// watchAll feeds the model from one machine.
func (c *client) watchAll(ctx context.Context) {
	for ; ctx.Err() == nil; wait.Sleep(ctx, time.Second) {
		w := &watcher{teaches: true, request: &pb.WatchCreateRequest{Key: everything().Key, RangeEnd: everything().RangeEnd}}
		c.locked(func() { w.request.StartRevision = c.Last() + 1 })
		c.watch(ctx, w)
	}
}

func (c *client) watchSome(ctx context.Context) {
	c.watchFor(ctx, c.upTo(pick(c.rng, 5*time.Second, 2*time.Minute)))
}

// replay opens many short watches, so that some catch up in the middle of a fault.
func (c *client) replay(ctx context.Context) { c.watchFor(ctx, c.upTo(time.Second)) }

// watchFor keeps a stream with a few watches for a while. It leaves only once they are current, so a stuck one stays until Finish.
func (c *client) watchFor(ctx context.Context, length time.Duration) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if c.oneIn(2) {
		ctx = metadata.AppendToOutgoingContext(ctx, rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader)
	}
	var watchers []*watcher
	for range 1 + c.rng.IntN(3) {
		keys := pick(c.rng, [2]string{pods, podsEnd}, [2]string{"/registry/", "/registry0"}, [2]string{string(c.pod())})
		r := &pb.WatchCreateRequest{Key: []byte(keys[0]), RangeEnd: []byte(keys[1]), PrevKv: c.oneIn(2), ProgressNotify: c.oneIn(2)}
		if !c.oneIn(4) {
			r.StartRevision = c.pastRevision() + pick[int64](c.rng, 0, 0, 1, 8)
		}
		if c.oneIn(8) {
			r.Filters = []pb.WatchCreateRequest_FilterType{pb.WatchCreateRequest_NOPUT}
		}
		watchers = append(watchers, &watcher{request: r})
	}
	c.readers.Go(func() {
		for wait.Sleep(ctx, length) && c.anyBehind(watchers) {
			length = time.Second
		}
		cancel()
	})
	c.watch(ctx, watchers...)
}

func (e *Era) anyBehind(watchers []*watcher) bool {
	e.mu.Lock()
	defer e.mu.Unlock()
	return slices.ContainsFunc(watchers, func(w *watcher) bool { return e.watchers[w] && len(e.eventsFor(w, w.next, e.Last())) > 0 })
}

// awaitUpdate waits until a client is about to write, at any machine.
func (c *client) awaitUpdate(ctx context.Context) {
	select {
	case <-c.updating:
	case <-ctx.Done():
	}
}

// interject asks for progress, and at times cancels the first watch. A request just before a write leads to eager progress.
func (c *client) interject(ctx context.Context, stream pb.Watch_WatchClient) {
	for pause := pick(c.rng, c.pause, c.awaitUpdate); ctx.Err() == nil; pause(ctx) {
		request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: new(pb.WatchProgressRequest)}}
		if c.oneIn(12) {
			request.RequestUnion = &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: 1}}
		}
		if stream.Send(request) != nil {
			return
		}
	}
}

// watch runs a stream until it breaks, or the server has ended all its watches.
func (c *client) watch(ctx context.Context, watchers ...*watcher) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := pb.NewWatchClient(c.opts.Conns[c.conn]).Watch(ctx)
	if err != nil {
		return
	}
	for i, w := range watchers {
		w.conn, w.began = c.conn, time.Now()
		w.request.WatchId = int64(i + 1)
		defer c.locked(func() { delete(c.watchers, w) })
		_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: w.request}}) // Recv fails too
	}
	// gRPC may repeat a call until it has the header, and holds a lock meanwhile. A Send would then stop simulated time.
	_, _ = stream.Header() // Recv fails too
	casual := !watchers[0].teaches
	if casual && c.oneIn(2) {
		asker := c.fork()
		c.readers.Go(func() { asker.interject(ctx, stream) })
	}
	for open := len(watchers); open > 0; {
		resp, err := stream.Recv()
		if err != nil {
			return
		}
		if c.dispatch(watchers, resp); resp.Canceled {
			open--
		}
		if casual && c.flooding.Load() && c.oneIn(2) {
			c.opts.Reached(pathWatchFlood)
			wait.Sleep(ctx, c.upTo(30*time.Second))
		}
	}
}

func (e *Era) dispatch(watchers []*watcher, resp *pb.WatchResponse) {
	e.mu.Lock()
	defer e.mu.Unlock()
	for _, w := range watchers {
		forAll := resp.WatchId == -1 && !resp.Canceled && e.watchers[w]
		if forAll || resp.WatchId == w.request.WatchId {
			e.receive(w, resp)
		}
	}
}

func (e *Era) receive(w *watcher, resp *pb.WatchResponse) {
	switch rev := resp.GetHeader().GetRevision(); {
	case resp.CompactRevision != 0:
		delete(e.watchers, w)
		if e.opts.Reached(pathWatchCompacted); resp.CompactRevision <= w.next || !e.mayBeCompacted(resp.CompactRevision-1) {
			e.broken(Watches, "%v needs revision %d, and is cancelled for a compaction at %d", w, w.next, resp.CompactRevision)
		}
	case resp.Canceled:
		delete(e.watchers, w)
	case resp.Created:
		e.watchers[w] = true
		if w.next = w.request.StartRevision; w.next == 0 {
			w.next = rev + 1
		} else if w.next < rev {
			e.opts.Reached(pathWatchOld)
		}
	case len(resp.Events) > 0 && !e.watchers[w]:
		e.broken(Watches, "%v is not open, but gets %s", w, describe(resp.Events))
	case len(resp.Events) > 0:
		if w.teaches {
			e.learn(resp.Events)
		}
		e.checkEvents(w, resp.Events, resp.Events[len(resp.Events)-1].Kv.ModRevision)
	case resp.WatchId != -1 && !w.request.ProgressNotify:
		e.broken(Watches, "%v gets progress that it has not asked for, at revision %d", w, rev)
	default:
		e.opts.Reached(pathProgress)
		if resp.WatchId != -1 {
			if time.Since(w.notified) < closeTogether && rev > w.notifiedOf {
				e.opts.Reached(pathEager)
			}
			w.notified, w.notifiedOf = time.Now(), rev
		}
		e.checkEvents(w, nil, rev)
	}
}

// checkEvents demands that a response has all that the watcher still lacks, up to a revision.
func (e *Era) checkEvents(w *watcher, got []*mvccpb.Event, upTo int64) {
	from, at := w.next, time.Now()
	w.next = max(from, upTo+1)
	got = slices.DeleteFunc(slices.Clone(got), func(ev *mvccpb.Event) bool { return ev.Kv.ModRevision <= e.first })
	e.when(upTo, func() {
		if want := e.eventsFor(w, from, upTo); !history.SameEvents(got, want) {
			e.broken(Watches, "%v goes from revision %d to %d at %s with %s, want %s", w, from, upTo, clock(at), describe(got), describe(want))
			return
		}
		for _, ev := range got {
			before := ev.Kv.ModRevision - 1
			want := e.State(before)[string(ev.Kv.Key)]
			if w.request.PrevKv && !proto.Equal(ev.PrevKv, want) && (ev.PrevKv != nil || !e.mayBeCompacted(before)) {
				e.broken(Watches, "%v gets the previous value {%.200v} at revision %d, want {%.200v}", w, ev.PrevKv, before+1, want)
			}
		}
	})
}

func (e *Era) eventsFor(w *watcher, from, to int64) (events []*mvccpb.Event) {
	for rev := max(from, e.first); rev <= to; rev++ {
		for _, ev := range e.at(rev).events {
			if w.wants(ev) {
				events = append(events, ev)
			}
		}
	}
	return events
}

func (e *Era) checkWatchersAreCurrent(serving []int) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	for w := range e.watchers {
		if lacks := e.eventsFor(w, w.next, e.Last()); len(lacks) > 0 && slices.Contains(serving, w.conn) {
			return fmt.Errorf("%v is stuck before %s", w, describe(lacks))
		}
	}
	return nil
}

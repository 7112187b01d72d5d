package history

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// askEvery is the time between a watcher's progress requests.
const askEvery = 20 * time.Millisecond

// watchResponse is one response of a watch. A response without events reports progress.
type watchResponse struct {
	rev    int64
	events []*mvccpb.Event
}

// View records the responses that one watcher received for a range of keys, across reconnections.
type View struct {
	Name          string
	Key, RangeEnd []byte
	// From is the first revision that the watcher asked for.
	From int64
	// PrevKV asks for previous values.
	PrevKV bool

	mu        sync.Mutex
	responses []watchResponse
	reached   int64 // the watcher has seen all events up to this revision
	changed   chan struct{}
}

// NewView returns an empty view that starts at revision 1.
func NewView(name string, key, end []byte) *View { return NewViewFrom(name, key, end, 1) }

// NewViewFrom returns an empty view that starts at the given revision.
func NewViewFrom(name string, key, end []byte, from int64) *View {
	return &View{Name: name, Key: key, RangeEnd: end, From: from, PrevKV: true, reached: from - 1, changed: make(chan struct{})}
}

// Events returns all events in the order of their arrival.
func (v *View) Events() []*mvccpb.Event {
	v.mu.Lock()
	defer v.mu.Unlock()
	var all []*mvccpb.Event
	for _, r := range v.responses {
		all = append(all, r.events...)
	}
	return all
}

// ErrCancelled means that the server ended a watch.
var ErrCancelled = errors.New("history: a watcher was cancelled")

// Watch watches the view's range, starting after the last revision seen. It returns the stream's error or ErrCancelled.
func (v *View) Watch(ctx context.Context, conn grpc.ClientConnInterface) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := pb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		return err
	}
	// With ProgressNotify, Keelson also reports the commits between two requests, as it does for kube-apiserver.
	create := &pb.WatchCreateRequest{Key: v.Key, RangeEnd: v.RangeEnd, StartRevision: v.Reached() + 1, PrevKv: v.PrevKV, ProgressNotify: true}
	if err := stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}); err != nil {
		return err
	}
	asked := make(chan struct{})
	go func() { defer close(asked); askForProgress(ctx, stream) }()
	defer func() { cancel(); <-asked }()
	for {
		r, err := stream.Recv()
		if err != nil {
			return err
		}
		if r.Canceled {
			return fmt.Errorf("%w: %s at %d: %s (compact revision %d)", ErrCancelled, v.Name, create.StartRevision, r.CancelReason, r.CompactRevision)
		}
		if !r.Created {
			v.add(r)
		}
	}
}

func askForProgress(ctx context.Context, stream pb.Watch_WatchClient) {
	ask := time.NewTicker(askEvery)
	defer ask.Stop()
	for {
		select {
		case <-ask.C:
		case <-ctx.Done():
			return
		}
		request := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}
		if stream.Send(request) != nil {
			return // View.Watch gets the error from Recv
		}
	}
}

func (v *View) add(r *pb.WatchResponse) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.responses = append(v.responses, watchResponse{r.Header.Revision, r.Events})
	upTo := r.Header.Revision
	if n := len(r.Events); n > 0 {
		upTo = r.Events[n-1].Kv.ModRevision
	}
	v.reached = upTo
	close(v.changed)
	v.changed = make(chan struct{})
}

// Reached returns the revision up to which the watcher has seen all events.
func (v *View) Reached() int64 {
	v.mu.Lock()
	defer v.mu.Unlock()
	return v.reached
}

// ErrBehind means that a watcher did not reach a revision in time.
var ErrBehind = errors.New("history: a watcher is behind")

// Await waits until the watcher has seen all events up to rev.
func (v *View) Await(ctx context.Context, rev int64) error {
	for {
		v.mu.Lock()
		reached, changed := v.reached, v.changed
		v.mu.Unlock()
		if reached >= rev {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return fmt.Errorf("%w: %s is at %d, not at %d", ErrBehind, v.Name, reached, rev)
		}
	}
}

// view checks the responses of one watcher.
func (c *checker) view(v *View) {
	var want []*mvccpb.Event // the events that the watcher must still see
	for rev := max(v.From, 2); rev <= c.model.Last(); rev++ {
		for _, e := range c.model.events[rev] {
			if contains(v.Key, v.RangeEnd, e.Kv.Key) {
				want = append(want, e)
			}
		}
	}
	upTo := int64(0)
	for _, r := range v.responses {
		if len(r.events) > 0 && r.events[0].Kv.ModRevision <= upTo {
			c.fail("watcher %s: revision %d was told of, and then comes %v", v.Name, upTo, r.events[0])
		}
		for _, e := range r.events {
			if len(want) == 0 || !SameEvents([]*mvccpb.Event{e}, want[:1]) {
				c.fail("watcher %s: %v, due is %v", v.Name, e, first(want))
				return
			}
			c.previous(v, e)
			upTo, want = e.Kv.ModRevision, want[1:]
		}
		if r.rev < upTo {
			c.fail("watcher %s: the header's revision %d is below the events' %d", v.Name, r.rev, upTo)
		}
		if len(r.events) == 0 {
			upTo = r.rev
		}
		if len(want) > 0 && want[0].Kv.ModRevision <= upTo {
			c.fail("watcher %s: progress at %d, or a part of that revision, and still due is %v", v.Name, upTo, want[0])
			return
		}
	}
	if len(want) > 0 {
		c.fail("watcher %s: never saw %v and what follows", v.Name, want[0])
	}
}

// previous checks an event's previous value.
func (c *checker) previous(v *View, e *mvccpb.Event) {
	if !v.PrevKV {
		return
	}
	if before := c.model.states[e.Kv.ModRevision-1][string(e.Kv.Key)]; !proto.Equal(e.PrevKv, before) {
		c.fail("watcher %s: %v, the value before was %v", v.Name, e, before)
	}
}

func first(events []*mvccpb.Event) string {
	if len(events) == 0 {
		return "nothing"
	}
	return events[0].String()
}

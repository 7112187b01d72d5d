package etcdv3

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/server/token"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/watch"
)

type watchServer struct {
	*Server
	pb.UnsafeWatchServer
}

// Watch serves one stream: this goroutine sends, another one receives.
func (s *watchServer) Watch(stream pb.Watch_WatchServer) error {
	ctx, cancel := context.WithCancelCause(stream.Context())
	defer cancel(nil)
	ws := watchStream{Server: s.Server, grpc: stream, watches: s.opts.Hub.NewStream(), end: cancel}
	defer ws.watches.Close()
	if share := s.opts.Share; share != nil {
		sendUncompressed(ctx)
		ws.sent = &unwritten{share: share}
		defer ws.sent.close()
	}
	go func() {
		defer contain.Catch(ctx)
		// Keep the stream open after io.EOF: a client that has closed its sending side may still receive.
		if err := ws.receive(ctx); !errors.Is(err, io.EOF) {
			cancel(err)
		}
	}()
	defer s.signals.afterClose(s.opts.Stopping, func() { cancel(rpctypes.ErrGRPCStopped) })()
	defer ws.notifyPeriodically(ctx)()
	err := ws.send(ctx)
	if cause := context.Cause(ctx); cause != nil && !errors.Is(cause, context.Canceled) {
		err = cause
	}
	if errors.Is(err, context.Canceled) {
		return rpctypes.ErrGRPCWatchCanceled
	}
	return grpcError(err)
}

// progressPause returns the time until a stream's next notifications: the interval, give or take a tenth. That moves each stream to the
// multiples of the interval in the server's age. So the many streams of an idle kube-apiserver wake the server once, and not once each.
func progressPause(interval, age time.Duration) time.Duration {
	toMultiple, tenth := interval-age%interval, interval/10
	if toMultiple > interval-tenth {
		return toMultiple
	}
	return interval + min(toMultiple, tenth)
}

type watchStream struct {
	*Server
	grpc        pb.Watch_WatchServer
	watches     *watch.Stream
	end         context.CancelCauseFunc // ends the stream with an error
	sent        *unwritten              // nil without Shared.Share
	nextCatchUp time.Time               // only the receiving goroutine uses it
}

// notifyPeriodically asks for progress notifications until the result is called. An idle stream needs no goroutine for that.
func (ws *watchStream) notifyPeriodically(ctx context.Context) (stop func()) {
	pause := func() time.Duration { return progressPause(ws.opts.WatchProgressNotifyInterval, time.Since(ws.began)) }
	var mu sync.Mutex
	var timer *time.Timer // nil after stop
	mu.Lock()
	defer mu.Unlock()
	timer = time.AfterFunc(pause(), func() {
		defer contain.Catch(ctx)
		ws.watches.Notify()
		mu.Lock()
		defer mu.Unlock()
		if timer != nil {
			timer.Reset(pause())
		}
	})
	return func() {
		mu.Lock()
		defer mu.Unlock()
		timer.Stop()
		timer = nil
	}
}

func (ws *watchStream) receive(ctx context.Context) error {
	for {
		if err := ws.watches.Admit(ctx); err != nil {
			return err
		}
		r, err := ws.grpc.Recv()
		if err != nil {
			return err
		}
		switch u := r.RequestUnion.(type) {
		case *pb.WatchRequest_CreateRequest:
			if u.CreateRequest != nil {
				if err := ws.create(ctx, u.CreateRequest); err != nil {
					return err
				}
			}
		case *pb.WatchRequest_CancelRequest:
			if u.CancelRequest != nil {
				// Ignore the error for an unknown watch ID. etcd sends no response in that case either.
				_ = ws.watches.Cancel(u.CancelRequest.WatchId)
			}
		case *pb.WatchRequest_ProgressRequest:
			ws.catchUp(ctx)
			ws.watches.RequestProgress()
		}
	}
}

// catchUp reads the writes of other servers on a shared log. kube-apiserver holds a read until the progress covers the revision that
// another server has told it. If that server's notification is lost, the next poll would come a second later.
//
// A slow database must not let the stream's requests pile up. So the stream spends at most half of its time on slow reads.
func (ws *watchStream) catchUp(ctx context.Context) {
	const slow, limit = 50 * time.Millisecond, time.Second
	start := time.Now()
	if !ws.opts.Cluster.Equal || start.Before(ws.nextCatchUp) {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	_, _ = ws.opts.Store.Linearizable(ctx) // after a failure the answer is merely older
	if took := time.Since(start); took > slow {
		ws.nextCatchUp = time.Now().Add(took)
	}
}

func (ws *watchStream) create(ctx context.Context, r *pb.WatchCreateRequest) error {
	if len(r.Key) == 0 {
		r.Key = []byte{0} // the smallest key
	}
	if r.StartRevision < 0 {
		ws.watches.Refuse(rpctypes.ErrCompacted.Error())
		return nil
	}
	if why := ws.watchRefusal(r); why != "" {
		ws.watches.Refuse(why)
		return nil
	}
	caller, ix, err := ws.caller(ctx) // the token may have expired since the last watch
	if err != nil {
		return err
	}
	req := watch.Request{
		ID: r.WatchId, Range: mvcc.NewRange(r.Key, r.RangeEnd), Start: r.StartRevision,
		PrevKV: r.PrevKv, Fragment: r.Fragment, Progress: r.ProgressNotify,
	}
	guard := &watchGuard{caller: caller, keys: req.Range}
	if !ix.AuthEnabled() {
		guard.caller, guard.endStream = ws.presumedCaller(ctx), ws.end
	}
	req.Guard = guard
	for _, f := range r.Filters {
		req.NoPut = req.NoPut || f == pb.WatchCreateRequest_NOPUT
		req.NoDelete = req.NoDelete || f == pb.WatchCreateRequest_NODELETE
	}
	ws.watches.Watch(req)
	return nil
}

// watchGuard allows a watch as long as the caller may read the watched range. The guard returns etcd's gRPC errors.
type watchGuard struct {
	caller *mvcc.Caller
	keys   mvcc.Range
	open   bool
	// endStream is set if the watch was created while authentication was off. The client could not log in then, so it may have more
	// rights than the guard knows of.
	endStream context.CancelCauseFunc
}

// errLogInAndWatch has the code Unavailable. With that code etcd's clients open a new stream, log in, and resume their watches.
var errLogInAndWatch = reason.LogInAgain.Errorf(codes.Unavailable, "keelson: authentication was turned on: log in, and watch again")

// Permit implements watch.Guard. A new password ends a login, and any change of users or roles makes a JWT outdated. Such a change must
// not end an open watch. So only the first call checks the login. Later calls check the rights of its user.
func (g *watchGuard) Permit(ix *mvcc.Index) error {
	c := g.caller
	if g.open {
		c = token.ByName(c)
	}
	g.open = true
	err := ix.CheckRead(c, g.keys)
	if err != nil && g.endStream != nil {
		g.endStream(errLogInAndWatch)
	}
	if err == nil && ix.AuthEnabled() {
		g.endStream = nil // the caller is known now, so a later refusal concerns only this watch
	}
	return grpcError(err)
}

func (ws *watchStream) send(ctx context.Context) error {
	observer, observed := ws.opts.Observe.(WatchObserver)
	watches := newOpenWatches(ctx)
	for {
		responses, err := ws.watches.Next(ctx)
		// Send nothing after errLogInAndWatch. A client does not resume a watch that it has seen canceled.
		if err = cmp.Or(err, ctx.Err()); err != nil {
			return err
		}
		for len(responses) > 0 {
			r := &responses[0]
			responses = responses[1:]
			watches.follow(r)
			start := time.Now()
			err := ws.sendResponse(ctx, r)
			if observed && err == nil {
				observeSent(observer, r, time.Since(start))
			}
			switch {
			case watch.IsScrubbed(err):
				responses = ws.watches.Compacted(r, responses)
			case err != nil:
				var damaged bool
				if responses, damaged = ws.watches.Damaged(r, responses, err); !damaged {
					return err
				}
			}
		}
	}
}

func observeSent(o WatchObserver, r *watch.Response, took time.Duration) {
	switch {
	case len(r.Events) > 0:
		o.EventsSent(len(r.Events), took)
	case r.Created, r.Canceled:
		o.AnswerSent(took)
	default:
		o.ProgressSent(took)
	}
}

// sendResponse sends r. If a value that r needs was deleted from the log, the method returns drivers.ErrScrubbed. It has then sent
// nothing, or only fragments that the client drops when the watch is cancelled.
func (ws *watchStream) sendResponse(ctx context.Context, r *watch.Response) error {
	if !r.Large || !r.Fragment && !joinsFragments(ctx) {
		return ws.sendPart(ctx, r, false)
	}
	r.Fragment = true
	for part, more := range r.Parts() {
		if err := ws.sendPart(ctx, part, more); err != nil {
			return err
		}
	}
	return nil
}

func (ws *watchStream) sendPart(ctx context.Context, r *watch.Response, more bool) error {
	events, err := ws.watches.Encode(ctx, r)
	if err != nil {
		return err
	}
	if r.Fragment {
		return ws.fragments(r, events, more)
	}
	return ws.message(r, events, false)
}

// joinsFragments reports whether the client is etcd's Go client, 3.4 or later. It joins fragments even if it has not asked for them, so
// its application still gets whole revisions. Any other client might resume after half a revision.
func joinsFragments(ctx context.Context) bool {
	version, _ := clientVersion(ctx)
	return !slices.Contains([]string{"unknown", "3.2", "3.3"}, version)
}

// fragments splits the events into messages below a size limit, and sends them. The last message is marked as a fragment only if more
// events follow. The client's limit is unknown, so the server applies its own maximum request size.
func (ws *watchStream) fragments(r *watch.Response, events [][]byte, more bool) error {
	limit := ws.maxMessage
	for {
		size, n := len(ws.head(r, true)), 0
		for n < len(events) && (n == 0 || size+len(events[n]) < limit) {
			size += len(events[n])
			n++
		}
		if n == len(events) {
			return ws.message(r, events, more)
		}
		if err := ws.message(r, events[:n], true); err != nil {
			return err
		}
		events = events[n:]
	}
}

func (ws *watchStream) message(r *watch.Response, events [][]byte, fragment bool) error {
	var m encoded
	m.add(ws.head(r, fragment))
	for _, e := range events {
		m.add(e)
	}
	ws.sent.follow(&m)
	return ws.grpc.SendMsg(&m)
}

// Protobuf tags (field number<<3 | wire type) of etcdserverpb.WatchResponse.
const (
	tagWatchID  = 2<<3 | 0
	tagCreated  = 3<<3 | 0
	tagCanceled = 4<<3 | 0
	tagCompact  = 5<<3 | 0
	tagReason   = 6<<3 | 2
	tagFragment = 7<<3 | 0
)

// head encodes a WatchResponse without its events.
func (ws *watchStream) head(r *watch.Response, fragment bool) []byte {
	b := ws.appendHeader(make([]byte, 0, 96), r.Revision)
	b = appendUint(b, tagWatchID, uint64(r.ID))
	b = appendBool(b, tagCreated, r.Created)
	b = appendBool(b, tagCanceled, r.Canceled)
	b = appendUint(b, tagCompact, uint64(r.Compact))
	if r.Reason != "" {
		b = append(b, tagReason)
		b = binary.AppendUvarint(b, uint64(len(r.Reason)))
		b = append(b, r.Reason...)
	}
	return appendBool(b, tagFragment, fragment)
}

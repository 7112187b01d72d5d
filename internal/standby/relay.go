package standby

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/server/history/historypb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The code below implements etcdv3.Relay.

// responseTo returns an empty response if a standby passes the method on, and otherwise nil.
func responseTo(method string) proto.Message {
	switch method {
	case pb.KV_Range_FullMethodName:
		return new(pb.RangeResponse)
	case pb.KV_Put_FullMethodName:
		return new(pb.PutResponse)
	case pb.KV_DeleteRange_FullMethodName:
		return new(pb.DeleteRangeResponse)
	case pb.KV_Txn_FullMethodName:
		return new(pb.TxnResponse)
	case pb.KV_Compact_FullMethodName:
		return new(pb.CompactionResponse)
	case pb.Lease_LeaseGrant_FullMethodName:
		return new(pb.LeaseGrantResponse)
	case pb.Lease_LeaseRevoke_FullMethodName:
		return new(pb.LeaseRevokeResponse)
	case pb.Lease_LeaseKeepAlive_FullMethodName:
		return new(pb.LeaseKeepAliveResponse)
	case pb.Lease_LeaseTimeToLive_FullMethodName:
		return new(pb.LeaseTimeToLiveResponse)
	case pb.Lease_LeaseLeases_FullMethodName:
		return new(pb.LeaseLeasesResponse)
	}
	return nil
}

// repeatable reports whether a request may be sent again after an unknown outcome.
func repeatable(req any) bool {
	switch r := req.(type) {
	case *pb.RangeRequest, *pb.LeaseKeepAliveRequest, *pb.LeaseTimeToLiveRequest, *pb.LeaseLeasesRequest:
		return true
	case *pb.TxnRequest:
		return mvcc.ReadOnly(r)
	}
	return false
}

var errNoFlag = errors.New("the store is a standby, but this server has no --standby-of")

// errAgain means that a call has had no effect that matters, and that its upstream must be chosen again.
var errAgain = status.Error(codes.Unavailable, "keelson: the standby has changed its way to the source")

// upstream is the connection by which one call of a client reaches the source.
type upstream struct {
	conn  *pooled
	about Description
	// inUse is that of the link.
	inUse context.Context
}

func (s *source) upstream(ctx context.Context, cluster uint64) (upstream, error) {
	l, err := s.connected(cluster)
	if err != nil {
		return upstream{}, err
	}
	conn, err := l.clients.take(ctx, cluster)
	return upstream{conn, l.about, l.inUse}, err
}

// route calls send with a connection to the source, until the result is final. It returns false if this store is the owner. send must see
// to it that the connection is released.
//
// Each round reads the record linearizably. A server with an old record would send a read to the fenced source after the owner has taken
// writes, and return stale data. If the store is not the owner yet, the call began before the cutover, and the source's response is true
// for a moment during the call.
//
// A write that the fence refuses has had no effect, so route holds it until the attempt has ended, and then repeats it. A write with any
// other error may have taken effect, and is never repeated.
func (s *Standby) route(ctx context.Context, send func(upstream) error) (passed bool, err error) {
	// A held call that hears nothing looks at the log again, and so fails if the standby has lost its quorum.
	const retryAfter, lookAgain = 25 * time.Millisecond, time.Second
	began := time.Now()
	for deadline := began.Add(s.opts.Timeout); ; {
		changed := s.recorded.next()
		ix, err := s.store.Linearizable(ctx)
		if err != nil {
			return true, err
		}
		record, delay := ix.Standby(), retryAfter
		if record.Phase == mvcc.Owner {
			<-s.owned.Done() // the commit loop is calling the observers
			return false, nil
		}
		if s.source == nil {
			return true, unavailable(errNoFlag)
		}
		w, err := s.source.upstream(ctx, record.Source)
		if err != nil {
			err = unavailable(err)
		} else {
			err = send(w)
			if withoutEffect := errors.Is(err, errAgain) || isFenced(err); !withoutEffect {
				return true, err
			}
		}
		heldByCutover := isFenced(err) && record.Phase == mvcc.Cutting
		if heldByCutover && time.Since(began) < longestPause {
			deadline, delay = time.Now().Add(s.opts.Timeout), lookAgain
		}
		if time.Now().After(deadline) {
			return true, err
		}
		if !pause(ctx, delay, changed) {
			return true, ctx.Err()
		}
	}
}

func unavailable(why error) error {
	return status.Errorf(codes.Unavailable, "keelson: this standby cannot pass the call to its source: %v", why)
}

// isFenced reports whether the source has refused a write because of a fence. The write has had no effect.
func isFenced(err error) bool { return errors.Is(err, rpctypes.ErrGRPCCorrupt) }

// outgoing passes on the one piece of metadata that changes what etcd does.
func outgoing(ctx context.Context) context.Context {
	if values := metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey); len(values) > 0 {
		return metadata.AppendToOutgoingContext(ctx, rpctypes.MetadataRequireLeaderKey, values[0])
	}
	return ctx
}

// Unary implements etcdv3.Relay.
func (s *Standby) Unary(ctx context.Context, method string, req any) (_ any, passed bool, err error) {
	resp := responseTo(method)
	if resp == nil {
		return nil, false, nil
	}
	passed, err = s.route(ctx, func(w upstream) error {
		defer w.conn.release()
		if !repeatable(req) {
			done := s.passed.begin()
			err := w.conn.Invoke(outgoing(ctx), method, req, resp)
			done(resp, err)
			return err
		}
		// The source may never answer: it holds the renewal of an expired lease until the fence is lifted.
		whileUsed, stop := until(outgoing(ctx), w.inUse)
		defer stop()
		call, stop := until(whileUsed, s.owned)
		defer stop()
		err := invoke(call, w.conn, method, req, resp)
		if err != nil && call.Err() != nil && ctx.Err() == nil {
			return errAgain
		}
		return err
	})
	if !passed || err != nil {
		return nil, passed, err
	}
	return resp, true, nil
}

// invoke makes a unary call, or one renewal on a stream of its own.
func invoke(ctx context.Context, conn grpc.ClientConnInterface, method string, req, resp any) error {
	if method != pb.Lease_LeaseKeepAlive_FullMethodName {
		return conn.Invoke(ctx, method, req, resp)
	}
	stream, err := open(ctx, conn, method, req)
	if err != nil {
		return err
	}
	if err := stream.RecvMsg(resp); err != nil {
		return err
	}
	_ = stream.RecvMsg(new(pb.LeaseKeepAliveResponse)) // wait for its end, because etcd counts a cancelled stream as a failed request
	return nil
}

// open starts a stream that has one request.
func open(ctx context.Context, conn grpc.ClientConnInterface, method string, req any) (grpc.ClientStream, error) {
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
	if err != nil {
		return nil, err
	}
	if err := stream.SendMsg(req); err != nil && !errors.Is(err, io.EOF) { // after io.EOF, RecvMsg has the cause
		return nil, err
	}
	return stream, stream.CloseSend()
}

// Stream implements etcdv3.Relay.
func (s *Standby) Stream(method string, ss grpc.ServerStream, relabel func(*pb.ResponseHeader)) (passed bool, err error) {
	var pass func(upstream) error
	switch method {
	case pb.Watch_Watch_FullMethodName:
		pass = func(w upstream) error { return s.passWatch(ss, w, relabel) }
	case pb.KV_RangeStream_FullMethodName:
		pass = func(w upstream) error { return passRangeStream(ss, w, relabel) }
	case historypb.History_Changes_FullMethodName:
		if s.Serves() != nil || s.record().Diverged != "" {
			return false, nil // the history helps to decide about a source that is lost or has changed
		}
	case pb.Maintenance_Snapshot_FullMethodName:
		err := s.Serves()
		sourceLost := err != nil && !isRefusal(err)
		if (sourceLost || etcdclient.AcceptsOld(ss.Context())) && wholeRevision(s.store.Index()) > 0 {
			return false, nil // the copy may be all that is left. etcd needs no quorum for a snapshot either
		}
	case historypb.History_Rewound_FullMethodName:
	default:
		return false, nil
	}
	// A stream that has begun is never repeated, whatever its error is.
	var w upstream
	if passed, err = s.route(ss.Context(), func(chosen upstream) error { w = chosen; return nil }); !passed || err != nil {
		return passed, err
	}
	defer w.conn.release()
	if pass != nil {
		return true, pass(w)
	}
	// The copy answers the other calls, but only once it is as new as the source.
	ctx, cancel := context.WithTimeout(ss.Context(), catchUpTime)
	defer cancel()
	if why := s.record().Diverged; why != "" {
		err = divergence(why)
	} else if _, err = s.catchUp(ctx, w.conn.Conn); err == nil {
		return false, nil
	}
	return true, status.Errorf(codes.FailedPrecondition, "keelson: the standby's copy is not up to date: %v", plain(err))
}

func passRangeStream(ss grpc.ServerStream, w upstream, relabel func(*pb.ResponseHeader)) error {
	req := new(pb.RangeRequest)
	if err := ss.RecvMsg(req); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(outgoing(ss.Context()))
	defer cancel()
	stream, err := open(ctx, w.conn, pb.KV_RangeStream_FullMethodName, req)
	for err == nil {
		resp := new(pb.RangeStreamResponse)
		if err = stream.RecvMsg(resp); errors.Is(err, io.EOF) {
			return nil
		} else if err == nil {
			relabel(resp.GetRangeResponse().GetHeader())
			err = ss.SendMsg(resp)
		}
	}
	return err
}

// Version implements etcdv3.Relay. kube-apiserver decides by the version whether it may rely on the progress of watches.
func (s *Standby) Version() string {
	if s.source != nil {
		if l, _ := s.source.state(); l != nil && l.about.earlyProgress {
			return l.about.Version
		}
	}
	return ""
}

// errWatchAgain has the code Unavailable. etcd's clients then open a new stream, and resume each watch after its last revision.
var errWatchAgain = status.Error(codes.Unavailable, "keelson: the watch has moved: watch again")

// After the cutover a stream waits up to lastProgress for the source's last response, and asks for it again at each askAgain.
const lastProgress, askAgain = time.Second, 50 * time.Millisecond

// allWatches is the watch ID of a response to a progress request.
const allWatches = -1

// passWatch passes on a watch stream, until the cutover or a change of the endpoint.
//
// A client knows only the revision of a watch's last event. If that is compacted, the client could not resume, and would list again.
// So the stream's last response is the progress of all its watches.
func (s *Standby) passWatch(client grpc.ServerStream, w upstream, relabel func(*pb.ResponseHeader)) error {
	s.passed.streams.Add(1)
	defer s.passed.streams.Add(-1)
	ctx, stop := until(outgoing(client.Context()), w.inUse)
	defer stop()
	source, err := pb.NewWatchClient(w.conn).Watch(ctx)
	if err != nil {
		return err
	}
	var sending wait.Mutex
	send := func(r *pb.WatchRequest) error {
		sending.Lock()
		defer sending.Unlock()
		return source.Send(r)
	}
	var watches atomic.Int64 // those that the client knows to be open
	clientFailed := make(chan error, 1)
	go func() {
		defer contain.Catch(ctx)
		for {
			r := new(pb.WatchRequest)
			if err := client.RecvMsg(r); err != nil {
				if !errors.Is(err, io.EOF) { // a client that has closed its side may still receive
					clientFailed <- err
					stop()
				}
				return
			}
			if s.owned.Err() != nil || send(r) != nil {
				return // the client sends the request again on its next stream
			}
		}
	}()
	defer context.AfterFunc(s.owned, func() {
		defer stop()
		if w.about.earlyProgress || watches.Load() <= 0 { // a stream without watches gets no progress
			return
		}
		time.AfterFunc(lastProgress, stop)
		progress := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_ProgressRequest{ProgressRequest: &pb.WatchProgressRequest{}}}
		for send(progress) == nil && wait.Sleep(ctx, askAgain) { // etcd drops the request while a watch catches up
		}
	})()
	for {
		r, err := source.Recv()
		switch {
		case len(clientFailed) > 0:
			return <-clientFailed
		case err != nil && client.Context().Err() == nil && (ctx.Err() != nil || errors.Is(err, io.EOF)):
			return errWatchAgain
		case err != nil:
			return err
		}
		switch {
		case r.Created && !r.Canceled:
			watches.Add(1)
		case r.Canceled && !r.Created && r.CompactRevision == 0: // a client cancels a compacted watch too, and gets a second response
			watches.Add(-1)
		}
		relabel(r.Header)
		if err := client.SendMsg(r); err != nil {
			return err
		}
		if s.owned.Err() != nil && r.WatchId == allWatches && !r.Created {
			return errWatchAgain
		}
	}
}

// relayLog remembers what this server has passed on. Whatever else the source has seen comes from a client that uses it directly.
type relayLog struct {
	streams atomic.Int64

	mu sync.Mutex
	// writes has the last minute, oldest first. The revision 0 stands for an unknown outcome.
	writes []sample
	// open has the numbers of the writes that are not answered yet, in ascending order. begun is the last number.
	open  []uint64
	begun uint64
}

// begin notes a write. The result takes its outcome.
func (l *relayLog) begin() (done func(resp any, err error)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.begun++
	number := l.begun
	l.open = append(l.open, number)
	return func(resp any, err error) {
		l.mu.Lock()
		defer l.mu.Unlock()
		i, _ := slices.BinarySearch(l.open, number)
		l.open = slices.Delete(l.open, i, i+1)
		switch status.Code(err) {
		case codes.OK:
			if revision := revisionMade(resp); revision > 0 {
				l.writes = append(l.writes, sample{time.Now(), revision})
			}
		case codes.Unavailable, codes.DeadlineExceeded, codes.Canceled, codes.Unknown, codes.Internal:
			l.writes = append(l.writes, sample{at: time.Now()})
		}
		l.forgetOld()
	}
}

func (l *relayLog) forgetOld() {
	for len(l.writes) > 0 && time.Since(l.writes[0].at) > memory {
		l.writes = l.writes[1:]
	}
}

// revisionMade returns the revision that a response's request has made, or 0. A revocation looks like an expiry, and needs no note.
func revisionMade(resp any) int64 {
	switch r := resp.(type) {
	case *pb.PutResponse:
		return r.GetHeader().GetRevision()
	case *pb.DeleteRangeResponse:
		if r.Deleted > 0 {
			return r.GetHeader().GetRevision()
		}
	case *pb.TxnResponse:
		if changesKeys(r) {
			return r.GetHeader().GetRevision()
		}
	}
	return 0
}

func changesKeys(r *pb.TxnResponse) bool {
	return slices.ContainsFunc(r.GetResponses(), func(op *pb.ResponseOp) bool {
		return op.GetResponsePut() != nil || op.GetResponseDeleteRange().GetDeleted() > 0 || changesKeys(op.GetResponseTxn())
	})
}

// report first waits for the writes that are open now. Those that take too long count as unknown.
func (l *relayLog) report(ctx context.Context) *standbypb.PassedResponse {
	const patience, poll = 2 * time.Second, 5 * time.Millisecond
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	l.mu.Lock()
	defer l.mu.Unlock()
	last := l.begun
	for len(l.open) > 0 && l.open[0] <= last && ctx.Err() == nil {
		l.mu.Unlock()
		wait.Sleep(ctx, poll)
		l.mu.Lock()
	}
	l.forgetOld()
	late, _ := slices.BinarySearch(l.open, last+1)
	r := &standbypb.PassedResponse{Streams: l.streams.Load(), Unknown: int64(late)}
	for _, w := range l.writes {
		if w.revision == 0 {
			r.Unknown++
		} else {
			r.Revisions = append(r.Revisions, w.revision)
		}
	}
	return r
}

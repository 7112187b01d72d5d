package standby

import (
	"context"
	"errors"
	"io"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/etcdclient"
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

package etcdv3

import (
	"context"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/server/usage"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
	"github.com/keelson-io/keelson/watch"
)

// usageService is the method prefix of Keelson's own Usage service.
const usageService = "/keelson.v1.Usage/"

// counted is the client of a call. The zero value stands for a call that is not counted.
type counted struct {
	counters *usage.Counters
	client   usage.Client
}

// countClient is the step that counts a call for its client, as "keelson top" shows it.
func (s *Server) countClient(ctx context.Context, c *unaryCall) (any, error) {
	ctx, client := s.identify(ctx, c.method)
	resp, err := c.next(ctx)
	client.called(c.req, resp, time.Now())
	return resp, err
}

// identify finds the client of a call. The returned context carries the user, so that a token is verified only once.
// Calls on the peer port are not counted: the member that forwards a call counts it.
func (s *Server) identify(ctx context.Context, method string) (context.Context, counted) {
	if s.opts.Usage == nil || s.opts.ForMembers || strings.HasPrefix(method, usageService) {
		return ctx, counted{}
	}
	from, ok := usage.OriginOf(ctx)
	if !ok {
		return ctx, counted{}
	}
	c := counted{s.opts.Usage, usage.Client{Origin: from}}
	if caller := s.loggedIn(ctx); caller != nil {
		c.client.User = caller.User
		if accessTo(method) != open { // an open stream checks the token again for each request
			ctx = sqllog.WithCaller(ctx, caller)
		}
	}
	return ctx, c
}

// loggedIn returns what Server.caller would return, if that is a user and needs no wait. Otherwise it returns nil.
func (s *Server) loggedIn(ctx context.Context) *mvcc.Caller {
	ix := s.opts.Store.Index()
	if !ix.AuthEnabled() {
		return nil
	}
	token, shown := tokenOf(ctx)
	if c := s.opts.Passes.Caller(ctx); c != nil {
		return c
	}
	if !shown {
		return s.byCertificate(ctx)
	}
	if c, err := s.opts.Tokens.Caller(ix, token); err == nil {
		return c
	}
	return nil
}

// called counts a unary call that has ended.
func (c counted) called(req, resp any, at time.Time) {
	if c.counters == nil {
		return
	}
	t := usage.Traffic{Requests: 1, ReadBytes: readBytes(resp)}
	switch r := req.(type) {
	case *pb.PutRequest:
		t.Writes, t.WrittenBytes = 1, int64(len(r.Key)+len(r.Value))
	case *pb.DeleteRangeRequest:
		t.Writes = 1
	case *pb.TxnRequest:
		if !mvcc.ReadOnly(r) {
			t.Writes, t.WrittenBytes = 1, putBytes(r)
		}
	}
	c.counters.Called(c.client, t, at)
}

// putBytes returns the size of the keys and values in the puts of both branches.
func putBytes(txn *pb.TxnRequest) (n int64) {
	for _, ops := range [...][]*pb.RequestOp{txn.Success, txn.Failure} {
		for _, op := range ops {
			if put := op.GetRequestPut(); put != nil {
				n += int64(len(put.Key) + len(put.Value))
			} else if nested := op.GetRequestTxn(); nested != nil {
				n += putBytes(nested)
			}
		}
	}
	return n
}

// readBytes returns the size of the data in a response. That is cheaper to find than the size of its encoding.
func readBytes(resp any) (n int64) {
	switch r := resp.(type) {
	case *encoded:
		if r != nil {
			return int64(r.size)
		}
	case *pb.RangeStreamResponse:
		return kvBytes(r.GetRangeResponse().GetKvs()...)
	case *pb.SnapshotResponse:
		return int64(len(r.GetBlob()))
	case *pb.PutResponse:
		return kvBytes(r.GetPrevKv())
	case *pb.DeleteRangeResponse:
		return kvBytes(r.GetPrevKvs()...)
	case *pb.TxnResponse:
		for _, op := range r.GetResponses() {
			n += kvBytes(op.GetResponseRange().GetKvs()...) + readBytes(op.GetResponsePut()) +
				readBytes(op.GetResponseDeleteRange()) + readBytes(op.GetResponseTxn())
		}
	}
	return n
}

func kvBytes(kvs ...*mvccpb.KeyValue) (n int64) {
	for _, kv := range kvs {
		n += int64(len(kv.GetKey()) + len(kv.GetValue()))
	}
	return n
}

// countedStream counts each message that it receives as a request, and the data that it sends.
type countedStream struct {
	endingStream
	counts *usage.Stream
}

// streamKey is the context key of a stream's *usage.Stream.
type streamKey struct{}

// counting wraps serve to count the stream's traffic.
func (s *Server) counting(method string, serve serveStream) serveStream {
	return func(ss grpc.ServerStream) error {
		ctx, c := s.identify(ss.Context(), method)
		if c.counters == nil {
			return serve(ss)
		}
		counts := c.counters.OpenStream(c.client)
		defer counts.Close()
		return serve(&countedStream{endingStream{ss, context.WithValue(ctx, streamKey{}, counts)}, counts})
	}
}

func (s *countedStream) RecvMsg(m any) error {
	err := s.ServerStream.RecvMsg(m)
	if err == nil {
		s.counts.Add(usage.Traffic{Requests: 1})
	}
	return err
}

func (s *countedStream) SendMsg(m any) error {
	if n := readBytes(m); n > 0 {
		s.counts.Add(usage.Traffic{ReadBytes: n})
	}
	return s.ServerStream.SendMsg(m)
}

// openWatches follows the watches of one stream by their responses. It keeps their IDs, because a watch can be canceled twice: by
// the server, and then by the client.
type openWatches struct {
	counts *usage.Stream // nil if the stream is not counted
	ids    map[int64]struct{}
}

func newOpenWatches(ctx context.Context) openWatches {
	counts, _ := ctx.Value(streamKey{}).(*usage.Stream)
	return openWatches{counts, map[int64]struct{}{}}
}

func (w openWatches) follow(r *watch.Response) {
	switch {
	case w.counts == nil || r.Created == r.Canceled:
		return
	case r.Created:
		w.ids[r.ID] = struct{}{}
	default:
		delete(w.ids, r.ID)
	}
	w.counts.SetWatches(len(w.ids))
}

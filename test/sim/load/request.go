package load

import (
	"context"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/test/conformance/history"
)

// patience is the longest wait for an answer.
const patience = 20 * time.Second

type response interface {
	proto.Message
	GetHeader() *pb.ResponseHeader
}

// op is one request for keys, and its outcome.
type op struct {
	conn     int // an index of Options.Conns, or stray
	request  proto.Message
	response response // empty after an error
	err      error
	sent     time.Time
	// floor and compacted are the revision and the compaction that clients had seen when it was sent.
	floor, compacted int64
}

func (o *op) String() string {
	return fmt.Sprintf("%T{%.300v}, sent to machine %d at %s,", o.request, o.request, o.conn, clock(o.sent))
}

func (o *op) revision() int64 { return o.response.GetHeader().GetRevision() }

func methodOf(request proto.Message) (string, response) {
	switch request.(type) {
	case *pb.RangeRequest:
		return pb.KV_Range_FullMethodName, new(pb.RangeResponse)
	case *pb.PutRequest:
		return pb.KV_Put_FullMethodName, new(pb.PutResponse)
	case *pb.DeleteRangeRequest:
		return pb.KV_DeleteRange_FullMethodName, new(pb.DeleteRangeResponse)
	}
	return pb.KV_Txn_FullMethodName, new(pb.TxnResponse)
}

// send makes a range, a put, a delete or a transaction, and checks the outcome.
func (e *Era) send(ctx context.Context, conn int, request proto.Message) *op {
	return e.sendBy(ctx, e.opts.Conns[conn], &op{conn: conn, request: request})
}

func (e *Era) sendBy(ctx context.Context, conn grpc.ClientConnInterface, o *op) *op {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	method, response := methodOf(o.request)
	o.response, o.sent = response, time.Now()
	e.locked(func() { o.floor, o.compacted = e.seen, e.compacted })
	var sentTo peer.Peer
	o.err = conn.Invoke(ctx, method, o.request, response, grpc.Peer(&sentTo))
	e.mu.Lock()
	defer e.mu.Unlock()
	switch {
	case o.err == nil:
		e.requests++
		e.checkAnswer(o)
	case sentTo.Addr != nil:
		e.requests++
		e.checkError(o)
	}
	return o
}

func (e *Era) checkError(o *op) {
	read, isRead := o.request.(*pb.RangeRequest)
	switch code := status.Code(o.err); {
	case history.Is(o.err, rpctypes.ErrGRPCCompacted):
		if e.opts.Reached(pathReadCompacted); read.GetRevision() == 0 || !e.mayBeCompacted(read.Revision) {
			e.broken(Linearizable, "%v finds its revision compacted, but no compaction has passed %d", o, e.mayCompact)
		}
	case history.Is(o.err, rpctypes.ErrGRPCFutureRev):
		e.broken(Linearizable, "%v finds its revision in the future, but clients had seen %d", o, o.floor)
	case history.Is(o.err, rpctypes.ErrGRPCLeaseNotFound):
		for _, id := range history.Leases(o.request) {
			if l := e.leases[id]; l != nil {
				e.noteEnd(l, time.Now(), fmt.Sprint(o, " does not find it"))
			}
		}
	case o.conn == stray && history.Is(o.err, rpctypes.ErrGRPCCorrupt): // a fence has refused it, so it must make no revision
	case code == codes.DataLoss && (e.opts.Damage == nil || !e.opts.Damage()):
		e.broken(Linearizable, "%v meets damage on sound disks: %v", o, o.err)
	case isRead:
	case code == codes.ResourceExhausted:
		e.opts.Reached(pathRefused)
	case leavesOutcomeOpen[code]:
		e.unanswered = append(e.unanswered, o)
	}
}

// leavesOutcomeOpen has the codes after which a write may still be done.
var leavesOutcomeOpen = map[codes.Code]bool{
	codes.Unavailable: true, codes.Canceled: true, codes.DeadlineExceeded: true, codes.Internal: true, codes.Unknown: true, codes.DataLoss: true,
}

func (e *Era) checkAnswer(o *op) {
	rev, changed := o.revision(), history.Changed(o.response)
	read, _ := o.request.(*pb.RangeRequest)
	switch id := o.response.GetHeader().GetClusterId(); {
	case id != e.cluster && !e.opts.Moves:
		e.broken(OneCluster, "%v is answered by the cluster %x, and not by %x", o, id, e.cluster)
		return
	case read.GetSerializable() && rev < o.floor:
		e.opts.Reached(pathStale)
	case rev < o.floor, changed && rev == o.floor:
		e.broken(Linearizable, "%v is answered at revision %d, but clients had already seen %d", o, rev, o.floor)
		return
	case read.GetRevision() > 0 && read.Revision < o.compacted:
		e.broken(Linearizable, "%v is answered after the compaction at %d", o, o.compacted)
	}
	if rev < e.first {
		return // a member that is still catching up
	}
	e.when(rev, func() {
		next := rev + 1
		if changed {
			next = rev
		}
		want := e.execute(o, next)
		if got := history.WithoutHeaders(o.response); !proto.Equal(got, want.Response) {
			e.broken(Linearizable, "%v is answered at revision %d with {%.600v}, want {%.600v}", o, rev, got, want.Response)
		}
		if !changed {
			return
		}
		r := e.at(rev)
		if r.cause != nil || !history.SameEvents(r.events, want.Events) {
			e.broken(Linearizable, "%v is acknowledged at revision %d, which has %s from %v", o, rev, describe(r.events), r.cause)
		}
		r.cause = o
	})
}

// execute returns what a request would do just before a revision.
func (e *Era) execute(o *op, rev int64) history.Outcome {
	return history.Execute(e.State(rev-1), o.request, rev, e.State)
}

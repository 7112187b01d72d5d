package history

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// Op is one request and its outcome.
type Op struct {
	Client int
	// Server is the index of the connection that carried the request.
	Server int
	// Request is a RangeRequest, PutRequest, DeleteRangeRequest, TxnRequest, LeaseGrantRequest, LeaseRevokeRequest or CompactionRequest.
	Request proto.Message
	// Response is nil if the request failed or got no answer.
	Response proto.Message
	// Err is the error of a request that failed or got no answer.
	Err error
	// Unknown means that there was no answer.
	Unknown bool
	// Late means that the request timed out.
	Late bool
	// Begin and End are times on the Recorder's clock. An unanswered request may take effect at any time up to End.
	Begin, End time.Duration
}

func (o *Op) String() string {
	answer := fmt.Sprint(o.Response)
	if o.Err != nil {
		answer = o.Err.Error()
	}
	if o.Unknown {
		answer = "no answer: " + answer
	}
	return fmt.Sprintf("client %d at server %d, %v to %v: %T{%v}: %s", o.Client, o.Server, o.Begin, o.End, o.Request, o.Request, answer)
}

// Serializable reports whether the answer may be stale. This is true of serializable reads.
// As in etcd, it is also true of a transaction that is empty or has only serializable reads.
func (o *Op) Serializable() bool {
	switch r := o.Request.(type) {
	case *pb.RangeRequest:
		return r.Serializable
	case *pb.TxnRequest:
		return !slices.ContainsFunc(slices.Concat(r.Success, r.Failure), func(op *pb.RequestOp) bool { return !op.GetRequestRange().GetSerializable() })
	}
	return false
}

// Revision returns the revision in the response header, or 0 if there is no header.
func (o *Op) Revision() int64 { return o.header().GetRevision() }

func (o *Op) header() *pb.ResponseHeader {
	if r, ok := o.Response.(interface{ GetHeader() *pb.ResponseHeader }); ok {
		return r.GetHeader()
	}
	return nil
}

// Recorder collects requests. Its methods may be called concurrently.
type Recorder struct {
	start time.Time

	mu   sync.Mutex
	ops  []*Op
	open []*Op // unanswered requests to the current server process
}

// NewRecorder begins a recording now.
func NewRecorder() *Recorder { return &Recorder{start: time.Now()} }

// Now returns the time since the recording began.
func (r *Recorder) Now() time.Duration { return time.Since(r.start) }

func (r *Recorder) add(op *Op) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.ops = append(r.ops, op)
	if op.Unknown {
		r.open = append(r.open, op)
	}
}

// Do sends op's request, waits up to timeout for the answer, and records both.
// If the request fails before the timeout for lack of a connection, Do records nothing and returns false.
func (r *Recorder) Do(ctx context.Context, conn grpc.ClientConnInterface, op *Op, timeout time.Duration) bool {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	method, response := methodOf(op.Request)
	var sentTo peer.Peer
	op.Begin = r.Now()
	err := conn.Invoke(ctx, method, op.Request, response, grpc.Peer(&sentTo))
	op.End = r.Now()
	switch status.Code(err) {
	case codes.OK:
		op.Response = response
	case codes.Unavailable, codes.Canceled, codes.DeadlineExceeded, codes.Internal, codes.Unknown:
		op.Err, op.Unknown = err, true
		op.Late = op.End-op.Begin >= timeout
		if sentTo.Addr == nil && !op.Late {
			return false
		}
	default:
		op.Err = err
	}
	r.add(op)
	return true
}

// Served is called when a restarted server is ready. From then on, earlier unanswered requests can no longer take effect.
func (r *Recorder) Served() {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, op := range r.open {
		op.End = r.Now()
	}
	r.open = nil
}

// Ops returns the recorded requests. It must not be called while requests are in flight.
func (r *Recorder) Ops() []*Op {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.ops
}

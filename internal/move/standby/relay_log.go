package standby

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
)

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

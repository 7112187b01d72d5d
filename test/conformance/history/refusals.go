package history

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// Is reports whether err has the gRPC code and message of want, an error from rpctypes.
func Is(err, want error) bool {
	a, b := status.Convert(err), status.Convert(want)
	return a.Code() == b.Code() && a.Message() == b.Message()
}

// Leases returns the lease IDs that a request refers to. The result may include 0, which stands for no lease.
func Leases(request proto.Message) []int64 {
	switch r := request.(type) {
	case *pb.PutRequest:
		return []int64{r.Lease}
	case *pb.LeaseRevokeRequest:
		return []int64{r.ID}
	case *pb.TxnRequest:
		return append(LeasesOfBranch(r.Success), LeasesOfBranch(r.Failure)...)
	}
	return nil
}

// LeasesOfBranch returns the lease ID of each operation in ops, which is the Success or Failure list of a transaction.
// The ID is 0 unless the operation is a put with a lease.
func LeasesOfBranch(ops []*pb.RequestOp) []int64 {
	var leases []int64
	for _, op := range ops {
		leases = append(leases, op.GetRequestPut().GetLease())
	}
	return leases
}

// PastRevisions returns the revisions that a request reads.
func PastRevisions(request proto.Message) []int64 {
	switch r := request.(type) {
	case *pb.RangeRequest:
		return []int64{r.Revision}
	case *pb.TxnRequest:
		return append(PastOfBranch(r.Success), PastOfBranch(r.Failure)...)
	}
	return nil
}

// PastOfBranch returns the revision that each operation in ops reads. ops is the Success or Failure list of a transaction.
// The revision is 0 unless the operation is a range request with an explicit revision.
func PastOfBranch(ops []*pb.RequestOp) []int64 {
	var revs []int64
	for _, op := range ops {
		revs = append(revs, op.GetRequestRange().GetRevision())
	}
	return revs
}

// revocations checks that no key is written with a lease that was already revoked.
func (c *checker) revocations() {
	for _, op := range c.ops {
		if r, ok := op.Request.(*pb.LeaseRevokeRequest); ok && op.header() != nil {
			c.checkLeaseUnused(r.ID, op.header().Revision)
		}
	}
}

func (c *checker) checkLeaseUnused(lease, from int64) {
	for rev := from; rev <= c.model.Last(); rev++ {
		for _, e := range c.model.events[rev] {
			if e.Kv.Lease == lease && rev > from {
				c.fail("revision %d uses lease %d, which was revoked by revision %d", rev, lease, from)
			}
		}
	}
}

// refusals checks that each error from the server has a cause in the history, such as a revoked lease or a compaction.
func (c *checker) refusals() {
	r := reasons{}
	for _, op := range c.ops {
		switch op.Request.(type) {
		case *pb.LeaseGrantRequest, *pb.LeaseRevokeRequest, *pb.CompactionRequest:
			if op.Err == nil || op.Unknown {
				r = append(r, op)
			}
		}
	}
	for _, op := range c.ops {
		if op.Err == nil || op.Unknown {
			continue
		}
		var reason bool
		switch {
		case Is(op.Err, rpctypes.ErrGRPCLeaseNotFound):
			reason = slices.ContainsFunc(Leases(op.Request), func(id int64) bool { return r.missing(op, id) })
		case Is(op.Err, rpctypes.ErrGRPCCompacted):
			reason = r.compacted(op)
		case Is(op.Err, rpctypes.ErrGRPCFutureRev):
			reason = op.Serializable()
		}
		if !reason {
			c.fail("an error without a reason: %v", op)
		}
	}
}

// reasons lists the requests that can explain an error: the lease grants, revocations and compactions that may have taken effect.
type reasons []*Op

// missing reports whether a lease may have been revoked or never granted.
func (r reasons) missing(refused *Op, lease int64) bool {
	return lease != 0 && slices.ContainsFunc(r, func(op *Op) bool {
		switch r := op.Request.(type) {
		case *pb.LeaseRevokeRequest:
			return r.ID == lease && op != refused && op.Begin < refused.End
		case *pb.LeaseGrantRequest:
			return r.ID == lease && op.Unknown
		}
		return false
	})
}

// compacted reports whether a revision that the request needs may have been compacted.
func (r reasons) compacted(refused *Op) bool {
	return slices.ContainsFunc(r, func(op *Op) bool {
		r, ok := op.Request.(*pb.CompactionRequest)
		if !ok || op == refused || op.Begin >= refused.End {
			return false
		}
		if again, ok := refused.Request.(*pb.CompactionRequest); ok {
			return again.Revision <= r.Revision
		}
		return slices.ContainsFunc(PastRevisions(refused.Request), func(rev int64) bool { return rev > 0 && rev < r.Revision })
	})
}

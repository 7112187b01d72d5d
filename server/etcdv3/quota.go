package etcdv3

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/quota"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// sizeEstimate estimates the database size without a query. It adds the bytes of recent requests to the last measured size.
type sizeEstimate struct {
	measured  atomic.Int64 // the last measured size; 0 before the first measurement
	since     atomic.Int64
	measuring wait.Mutex // one request measures at a time
}

// A lease counts as leaseOverhead bytes towards the quota. A put counts as kvOverhead plus its key and value. The numbers are etcd's.
const leaseOverhead, kvOverhead = 64, 256

// checkQuota refuses a request that would exceed the quota, and raises the NOSPACE alarm. It also keeps new data out of the
// disk's reserve. That needs no alarm, so writes go on as soon as there is room.
func (s *Server) checkQuota(ctx context.Context, request any) error {
	need := cost(request)
	if need == 0 {
		return nil // the request frees space, or only reads
	}
	if s.opts.Failure != nil && errors.Is(s.opts.Failure(), disk.ErrReserve) && !announcesCompaction(request) {
		return grpcError(mvcc.ErrNoSpace)
	}
	limit := s.opts.QuotaBackendBytes
	if limit <= 0 {
		return nil
	}
	// A put that keeps its value stores that value again. Its size is unknown here, so the estimate takes the largest.
	most := need + keptValues(request)*int64(s.opts.RequestLimit())
	if _, other := request.(otherGrowth); other {
		most += int64(s.opts.RequestLimit()) // a change stores the whole user or role again
	}
	if s.estimateFits(s.quota.since.Add(most)) {
		return nil
	}
	s.quota.measuring.Lock()
	defer s.quota.measuring.Unlock()
	if s.estimateFits(s.quota.since.Load()) {
		return nil // another request has measured meanwhile
	}
	size, _, err := s.opts.Backend.Size(ctx)
	if err != nil {
		return grpcError(fmt.Errorf("%w: %w", sqllog.ErrStorage, err))
	}
	s.quota.measured.Store(size)
	s.quota.since.Store(most)
	if size+need < limit || s.reclaim(ctx, need) {
		return nil
	}
	alarm := &pb.AlarmRequest{
		Action: pb.AlarmRequest_ACTIVATE, MemberID: s.opts.Cluster.Member, Alarm: pb.AlarmType_NOSPACE,
	}
	raised := s.opts.Store.Index().Alarmed(int32(pb.AlarmType_NOSPACE))
	// The client may have given up during reclaim. Without the alarm, each of its retries would start that work again.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), reclaimTime)
	defer cancel()
	if _, err := s.commit(sqllog.WithCaller(ctx, mvcc.ServerItself), alarm); err != nil {
		return err
	}
	if !raised {
		s.opts.Logger.Warn("the database has reached its quota; writes are refused until there is space and the alarm is disarmed",
			"alarm", "NOSPACE", "size", size, "quota", limit, "remedy", "keelson reclaim")
	}
	return grpcError(mvcc.ErrNoSpace)
}

// announcesCompaction reports whether a request is the small write without which kube-apiserver does not compact.
func announcesCompaction(request any) bool {
	txn, ok := request.(*pb.TxnRequest)
	return ok && len(txn.Success) == 1 && string(txn.Success[0].GetRequestPut().GetKey()) == "compact_rev_key" && cost(txn) < 2*kvOverhead
}

// estimateFits reports whether the database need not be measured, if it has grown by so many bytes.
func (s *Server) estimateFits(grown int64) bool {
	m, limit := s.quota.measured.Load(), s.opts.QuotaBackendBytes
	if s.opts.Share != nil && s.opts.Cluster.Equal && grown > limit/unmeasuredPart {
		return false
	}
	return m > 0 && m+grown < limit
}

// keptValues counts the puts that keep their keys' values.
func keptValues(request any) (n int64) {
	switch r := request.(type) {
	case *pb.PutRequest:
		if r.GetIgnoreValue() {
			return 1
		}
	case *pb.TxnRequest:
		for _, ops := range [...][]*pb.RequestOp{r.GetSuccess(), r.GetFailure()} {
			for _, op := range ops {
				n += keptValues(op.GetRequestPut()) + keptValues(op.GetRequestTxn())
			}
		}
	}
	return n
}

// cost estimates what a request adds to the database, as etcd does.
func cost(request any) int64 {
	switch r := request.(type) {
	case *pb.PutRequest:
		return int64(kvOverhead + len(r.Key) + len(r.Value))
	case *pb.TxnRequest:
		return max(costOps(r.Success), costOps(r.Failure))
	case *pb.LeaseGrantRequest:
		return leaseOverhead
	case otherGrowth:
		return int64(r)
	}
	return 0
}

func costOps(ops []*pb.RequestOp) (sum int64) {
	for _, op := range ops {
		if p := op.GetRequestPut(); p != nil {
			sum += cost(p)
		} else if nested := op.GetRequestTxn(); nested != nil {
			sum += cost(nested)
		}
	}
	return sum
}

// Reclaimer is a Backend whose size includes deleted data until it is asked to free them.
type Reclaimer interface {
	Reclaim(ctx context.Context) error
}

const (
	// reclaimTime limits one attempt. Requests that add data wait meanwhile.
	reclaimTime = 30 * time.Second
	// An attempt must leave 1/reclaimPart of the quota free. Otherwise a full store would try again for every few writes.
	reclaimPart = 16
)

// reclaim frees deleted data before they raise the NOSPACE alarm. It reports whether there is room for so many bytes then.
// The caller holds s.quota.measuring.
func (s *Server) reclaim(ctx context.Context, need int64) bool {
	r, ok := s.opts.Backend.(Reclaimer)
	if !ok || s.opts.Store.Index().Alarmed(int32(pb.AlarmType_NOSPACE)) {
		return false
	}
	// The work must outlast an impatient client, or it would begin anew with each request.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), reclaimTime)
	defer cancel()
	if err := r.Reclaim(ctx); err != nil {
		s.opts.Logger.Warn("the database is at its quota, and its deleted rows could not be freed", "error", err)
	}
	size, _, err := s.opts.Backend.Size(ctx) // also after a failure: another server may have done the work
	if err != nil {
		return false
	}
	s.quota.measured.Store(size)
	return size+need < s.opts.QuotaBackendBytes-s.opts.QuotaBackendBytes/reclaimPart
}

// scrubOldRoles keeps the changes of a large role from outrunning the scrubs. Only a Reclaimer would shrink again at the quota.
func (s *Server) scrubOldRoles(ctx context.Context) {
	if _, shrinks := s.opts.Backend.(Reclaimer); !shrinks && s.opts.Store.Index().MuchGarbage() {
		ctx, cancel := context.WithTimeout(ctx, time.Second) // a snapshot or a large compaction may hold the scrub up
		defer cancel()
		_ = s.opts.Compactor.Finish(ctx) // the compactor tries again
	}
}

func (s *Server) quotaService() *quota.Service {
	return &quota.Service{Store: s.opts.Store, Status: grpcError}
}

// smallCharge is the size of most objects of Kubernetes.
const smallCharge = 16 << 10

// limitRate is the step that applies the write rates of the quotas by prefix.
func (s *Server) limitRate(ctx context.Context, c *unaryCall) (any, error) {
	charged, err := s.awaitRate(ctx, c.req)
	if charged {
		c.began = time.Now()
	}
	if err != nil {
		return nil, err
	}
	return c.next(ctx)
}

// awaitRate waits until the write rates of the quotas admit a request. It reports whether the request was subject to a rate.
func (s *Server) awaitRate(ctx context.Context, req any) (charged bool, _ error) {
	switch req.(type) {
	case *pb.PutRequest, *pb.TxnRequest:
	default:
		return false, nil
	}
	ix := s.opts.Store.Index()
	if ix.QuotaCount() == 0 || ctx.Value(forwardedKey{}) != nil {
		return false, nil
	}
	// The handler refuses a request that is too large, or that the user may not make. Such a request must not use up the rate.
	if r, ok := req.(*pb.TxnRequest); ok && checkTxn(r, s.opts.TxnLimit()) != nil {
		return false, nil
	}
	charge := quota.ChargeOf(ix, req)
	if len(charge) == 0 {
		return false, nil
	}
	// Measuring a request takes time. One with small puts can hardly use up a rate, whatever else makes it too large.
	size := func() int { return proto.Size(req.(proto.Message)) }
	if charge.Largest() > smallCharge && size() > s.opts.RequestLimit() {
		return false, nil
	}
	if ix.AuthEnabled() {
		if caller, ix, err := s.caller(ctx); err != nil || !mayPut(ix, caller, req) {
			return false, err
		}
	}
	return true, s.opts.Quotas.Wait(ctx, charge, size)
}

// mayPut reports whether the caller may write all keys that a request puts.
func mayPut(ix *mvcc.Index, caller *mvcc.Caller, req any) bool {
	denied := func(op *pb.RequestOp) bool {
		return !mayPut(ix, caller, op.GetRequestPut()) || !mayPut(ix, caller, op.GetRequestTxn())
	}
	switch r := req.(type) {
	case *pb.PutRequest:
		return r == nil || ix.CheckWrite(caller, mvcc.NewRange(r.Key, nil)) == nil
	case *pb.TxnRequest:
		return !slices.ContainsFunc(r.GetSuccess(), denied) && !slices.ContainsFunc(r.GetFailure(), denied)
	}
	return true
}

package rewind

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// write commits the steps, and counts them in p.Summary.
func (p *Plan) write(ctx context.Context, kv pb.KVClient) error {
	for from := 0; from < len(p.steps); {
		p.Observer.Progress("writing", int64(from), int64(len(p.steps)))
		steps := p.steps[from : from+p.chunk(from)]
		txn, err := p.txn(steps)
		if err != nil {
			return err
		}
		resp, err := kv.Txn(ctx, txn)
		switch {
		case isTooLarge(err) && len(steps) > 1:
			p.MaxOps = len(steps) / 2
		case err != nil:
			return explainTxn(err)
		case resp.Succeeded:
			p.Summary.Transactions++
			p.Summary.Keys += len(steps)
			p.Summary.Header = resp.Header.GetRevision()
			from += len(steps)
		default:
			n := p.conflicts(steps, resp)
			if n == 0 || !p.OnlyDeleted {
				return errConflict
			}
			// These keys are no longer missing. Controllers create some objects as soon as their namespace is back.
			p.Summary.Created -= n
			p.Summary.Kept += n
			from += n
		}
	}
	return nil
}

// isTooLarge reports whether the server refused a transaction because of its size.
func isTooLarge(err error) bool {
	switch rpctypes.Error(err) {
	case rpctypes.ErrTooManyOps, rpctypes.ErrRequestTooLarge:
		return true
	case rpctypes.ErrNoSpace, rpctypes.ErrTooManyRequests:
		return false
	}
	return status.Code(err) == codes.ResourceExhausted // over gRPC's message limit
}

// explainTxn returns the message of err, with a warning if the transaction may have been committed.
func explainTxn(err error) error {
	s := status.Convert(err)
	switch s.Code() {
	case codes.InvalidArgument, codes.NotFound, codes.ResourceExhausted, codes.FailedPrecondition, codes.PermissionDenied, codes.Unauthenticated, codes.OutOfRange, codes.Unimplemented:
		return errors.New(s.Message())
	}
	return fmt.Errorf("%s (this transaction may or may not have been committed)", s.Message())
}

// txnBytes limits the size of a transaction. The limit is below the default of --max-request-bytes.
const txnBytes = 1 << 20

// A transaction has each key in a compare, a read and a write, and some bytes around them.
const keyCopies, stepOverhead = 3, 64

// chunk returns how many steps of p.steps[from:] fit into the next transaction.
func (p *Plan) chunk(from int) (n int) {
	bytes := 0
	for from+n < len(p.steps) && n < p.MaxOps {
		s := p.steps[from+n]
		bytes += keyCopies*len(s.Key) + s.Size + stepOverhead
		if n > 0 && bytes > txnBytes {
			break
		}
		n++
	}
	return n
}

// txn builds one transaction for the given steps. If a key has changed since the plan was made, the transaction writes nothing.
// It reads the keys instead, so that the conflict can be reported. With --force the transaction always writes.
func (p *Plan) txn(steps []*Step) (*pb.TxnRequest, error) {
	txn := new(pb.TxnRequest)
	for _, s := range steps {
		key := s.Key
		if !p.Force {
			txn.Compare = append(txn.Compare, &pb.Compare{
				Key: key, Target: pb.Compare_MOD, Result: pb.Compare_EQUAL, TargetUnion: &pb.Compare_ModRevision{ModRevision: s.Now},
			})
			txn.Failure = append(txn.Failure, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: key, KeysOnly: true}}})
		}
		op := &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: key}}}
		if s.Then != 0 {
			value, err := p.spool.value(s)
			if err != nil {
				return nil, err
			}
			op.Request = &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: key, Value: value, Lease: s.Lease}}
		}
		txn.Success = append(txn.Success, op)
	}
	return txn, nil
}

var errConflict = errors.New("some keys have changed since the list was made, so this transaction was refused")

// conflicts reports the steps whose keys have changed, and returns their number. It moves them to the front, and keeps the order of the others.
func (p *Plan) conflicts(steps []*Step, resp *pb.TxnResponse) (n int) {
	for i, r := range resp.Responses[:min(len(steps), len(resp.Responses))] {
		now := int64(0)
		if kvs := r.GetResponseRange().GetKvs(); len(kvs) > 0 {
			now = kvs[0].ModRevision
		}
		s := steps[i]
		if now == s.Now {
			continue
		}
		if p.OnlyDeleted {
			p.Observer.Appeared(s, now)
		} else {
			p.Observer.Conflict(s, now)
		}
		copy(steps[n+1:i+1], steps[n:i])
		steps[n] = s
		n++
	}
	return n
}

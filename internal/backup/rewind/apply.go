package rewind

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// write commits the steps, and counts them in p.Summary.
func (p *Plan) write(ctx context.Context, kv pb.KVClient) (failed error) {
	for from := 0; from < len(p.steps) && failed == nil; {
		p.Observer.Progress("writing", int64(from), int64(len(p.steps)))
		round := p.round(from)
		txns := make([]*pb.TxnRequest, len(round))
		for i, steps := range round {
			if txns[i], failed = p.txn(steps); failed != nil {
				return failed
			}
		}
		responses, errs := make([]*pb.TxnResponse, len(round)), make([]error, len(round))
		var sending sync.WaitGroup
		for i, txn := range txns {
			sending.Go(func() { responses[i], errs[i] = p.commit(ctx, kv, round[i][0], txn) })
		}
		sending.Wait()
		for i, steps := range round { // the transactions after a failed one may have been committed, so they count too
			done, err := p.count(steps, responses[i], errs[i])
			from += done
			failed = cmp.Or(failed, err)
		}
	}
	return failed
}

// count takes the result of a transaction, and returns how many of its steps are done. The others must be sent again.
func (p *Plan) count(steps []*Step, resp *pb.TxnResponse, err error) (done int, _ error) {
	switch {
	case isTooLarge(err) && len(steps) > 1:
		p.MaxOps = len(steps) / 2
		return 0, nil
	case err != nil:
		return 0, explainTxn(err)
	case resp.Succeeded:
		p.Summary.Transactions++
		p.Summary.Keys += len(steps)
		p.Summary.Header = max(p.Summary.Header, resp.Header.GetRevision())
		return len(steps), nil
	}
	n := p.conflicts(steps, resp)
	if n == 0 || !p.OnlyDeleted {
		return 0, errConflict
	}
	// These keys are no longer missing. Controllers create some objects as soon as their namespace is back.
	p.Summary.Created -= n
	p.Summary.Kept += n
	return n, nil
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

// These limit a round of Kubernetes objects. The server commits concurrent transactions together, so a round takes only a few syncs.
const roundKeys, roundBytes = 1024, 8 << 20

// round returns the transactions that are sent together, beginning with p.steps[from]. That is either one transaction, or one for each
// of many Kubernetes objects: kube-apiserver expects each object in a revision of its own. The objects have the same rank, because the
// server may commit them in any order.
func (p *Plan) round(from int) [][]*Step {
	steps := p.steps[from:]
	objects, maxKeys, maxBytes := p.isObject(steps[0]), p.MaxOps, txnBytes
	if objects {
		maxKeys, maxBytes = roundKeys, roundBytes
	}
	n, bytes := 0, 0
	for _, s := range steps[:min(len(steps), maxKeys)] {
		bytes += keyCopies*len(s.Key) + s.Size + stepOverhead
		if n > 0 && bytes > maxBytes || p.isObject(s) != objects || objects && p.rank(s) != p.rank(steps[0]) {
			break
		}
		n++
	}
	if objects {
		return slices.Collect(slices.Chunk(steps[:n], 1))
	}
	return [][]*Step{steps[:n]}
}

// txn builds one transaction for the given steps. If a key has changed since the plan was made, the transaction writes nothing.
// It reads the keys instead, so that the conflict can be reported.
func (p *Plan) txn(steps []*Step) (*pb.TxnRequest, error) {
	txn := new(pb.TxnRequest)
	for _, s := range steps {
		key := s.Key
		if !p.Force {
			txn.Compare = append(txn.Compare, &pb.Compare{
				Key: key, Target: pb.Compare_MOD, Result: pb.Compare_EQUAL, TargetUnion: &pb.Compare_ModRevision{ModRevision: s.Now},
			})
		}
		if p.mayReplace(s) {
			created := s.created
			if s.Now == 0 {
				created = 0
			}
			txn.Compare = append(txn.Compare, createdAt(key, created)) // otherwise commit compares the UIDs
		}
		if len(txn.Compare) > 0 {
			read := &pb.RangeRequest{Key: key, KeysOnly: !p.isObject(s) || p.OnlyDeleted}
			txn.Failure = append(txn.Failure, &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: read}})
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
		s, now := steps[i], found(r).GetModRevision()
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

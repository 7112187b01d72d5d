package rewind

import (
	"bytes"
	"cmp"
	"context"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/kube"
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

// The code below writes Kubernetes objects beside the controllers, which answer each write at once.
// Their answers must not stop the rewind as conflicts.

// These limit one replacement: the race with a controller that makes its own object again each time, and the wait after an interrupt.
const maxTries, replaceTimeout = 10, 30 * time.Second

// isObject reports whether the step may be for a Kubernetes object. The key alone does not prove that: see ofKubernetes.
func (p *Plan) isObject(s *Step) bool {
	return s.object || p.Keys.Namespace != "" || kube.NeedsOwnRevision(s.Key, nil)
}

func ofKubernetes(o kube.Object) bool { return o.UID() != "" || o.Form == kube.OpaqueForm }

// mayReplace reports whether the step brings back a Kubernetes object, whose name another object may have taken.
func (p *Plan) mayReplace(s *Step) bool {
	return p.isObject(s) && (s.uid != "" || s.opaque) && !p.OnlyDeleted
}

// createdAt compares a key's create revision, which is 0 if the key is absent.
func createdAt(key []byte, revision int64) *pb.Compare {
	return &pb.Compare{Key: key, Target: pb.Compare_CREATE, Result: pb.Compare_EQUAL, TargetUnion: &pb.Compare_CreateRevision{CreateRevision: revision}}
}

// commit sends a transaction whose first step is s. For an object, it overcomes what controllers have done meanwhile.
func (p *Plan) commit(ctx context.Context, kv pb.KVClient, s *Step, txn *pb.TxnRequest) (*pb.TxnResponse, error) {
	resp, err := kv.Txn(ctx, txn)
	if err != nil || resp.Succeeded || !p.isObject(s) || p.OnlyDeleted || len(resp.Responses) != 1 {
		return resp, err
	}
	present := found(resp.Responses[0])
	object := kube.OpenObject(present.GetValue())
	if present.GetModRevision() != s.Now && !p.Force {
		answered := present.GetModRevision() > p.began && ofKubernetes(object)
		gone := present == nil && (s.Then == 0 || p.mayReplace(s))
		if !answered && !gone {
			return resp, nil
		}
		p.overwritten.Add(1)
	}
	// A new key does not prove another object, because an earlier rewind may have created it. The delete of the same object would take
	// its dependents. So an object without a readable UID counts as another one only if it has appeared during this rewind.
	another := present == nil || present.CreateRevision > p.began
	if uid := object.UID(); uid != "" && s.uid != "" {
		another = uid != s.uid
	}
	if another && p.mayReplace(s) {
		return p.replace(ctx, kv, s.Key, txn.Success)
	}
	return kv.Txn(ctx, &pb.TxnRequest{Success: txn.Success})
}

// replace deletes a key, and then writes it. After an update, Kubernetes would not notice that the other object is gone, and its pods
// would run on. Only one key is missing at a time, and an interrupt waits for it. The delete shares a transaction with the write,
// so a server that has no room for the write refuses both.
func (p *Plan) replace(ctx context.Context, kv pb.KVClient, key []byte, put []*pb.RequestOp) (*pb.TxnResponse, error) {
	p.replacing.Lock()
	defer p.replacing.Unlock()
	if err := cmp.Or(p.replaceErr, ctx.Err()); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), replaceTimeout)
	defer cancel()
	txn := &pb.TxnRequest{
		Compare: []*pb.Compare{createdAt(key, 0)}, Success: put,
		Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: key}}}},
	}
	deletes := 0
	for ; deletes < maxTries; deletes++ {
		var resp *pb.TxnResponse
		if resp, p.replaceErr = kv.Txn(ctx, txn); p.replaceErr != nil {
			break
		}
		if resp.Succeeded {
			return resp, nil
		}
	}
	if deletes > 0 {
		p.Observer.Note(fmt.Sprintf("The rewind has deleted %s, and could not write the old object in its place. The history has the deleted one.", human.PrintableName(string(key))))
	}
	p.replaceErr = cmp.Or(p.replaceErr, status.Error(codes.FailedPrecondition, "another client keeps creating an object that the rewind replaces"))
	return nil, p.replaceErr
}

// found returns the key that a read has found, or nil.
func found(r *pb.ResponseOp) *mvccpb.KeyValue {
	if kvs := r.GetResponseRange().GetKvs(); len(kvs) > 0 {
		return kvs[0]
	}
	return nil
}

// spoolMemory is how many bytes of values a spool keeps in memory.
const spoolMemory = 32 << 20

// spoolKeyBytes selects AES-256.
const spoolKeyBytes = 32

// spool holds the values of a plan until they are written. What does not fit into memory goes to a temporary file without a name.
// That file is encrypted with a key that only this process has, because the values may come from an encrypted backup.
type spool struct {
	room int // bytes left in memory
	file *os.File
	aead cipher.AEAD
	end  int64
}

// keep stores the value of a step. It does not keep the slice.
func (s *spool) keep(step *Step, value []byte) error {
	if len(value) <= s.room {
		step.value = bytes.Clone(value)
		s.room -= len(value)
		return nil
	}
	if s.file == nil {
		if err := s.create(); err != nil {
			return explainSpool(err)
		}
	}
	n, err := s.file.Write(s.aead.Seal(nil, s.nonce(s.end), value, nil))
	step.offset, step.spooled = s.end, true
	s.end += int64(n)
	return explainSpool(err)
}

func (s *spool) create() error {
	key := make([]byte, spoolKeyBytes)
	rand.Read(key)
	block, err := aes.NewCipher(key)
	if err != nil {
		return err
	}
	if s.aead, err = cipher.NewGCM(block); err != nil {
		return err
	}
	if s.file, err = os.CreateTemp("", "keelson-rewind-"); err != nil {
		return err
	}
	return os.Remove(s.file.Name())
}

func explainSpool(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("keep the old values in a temporary file: %w. Nothing was changed. Set TMPDIR to a directory with enough space for them, or give a longer prefix", err)
}

// nonce is unique for each value, because no two values have the same offset.
func (s *spool) nonce(offset int64) []byte {
	return binary.BigEndian.AppendUint64(make([]byte, s.aead.NonceSize()-8), uint64(offset))
}

// value returns the value of a step.
func (s *spool) value(step *Step) ([]byte, error) {
	if !step.spooled {
		return step.value, nil
	}
	value := make([]byte, step.Size+s.aead.Overhead())
	_, err := s.file.ReadAt(value, step.offset)
	if err == nil {
		value, err = s.aead.Open(value[:0], s.nonce(step.offset), value, nil)
	}
	if err != nil {
		return nil, fmt.Errorf("read the temporary file with the old values: %w", err)
	}
	return value, nil
}

func (s *spool) close() {
	if s.file != nil {
		_ = s.file.Close() // its content is no longer needed
	}
}

package rewind

import (
	"cmp"
	"context"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/kube/kubeobject"
)

// This file writes Kubernetes objects beside the controllers, which answer each write at once.
// Their answers must not stop the rewind as conflicts.

// These limit one replacement: the race with a controller that makes its own object again each time, and the wait after an interrupt.
const maxTries, replaceTimeout = 10, 30 * time.Second

// isObject reports whether the step may be for a Kubernetes object. The key alone does not prove that: see ofKubernetes.
func (p *Plan) isObject(s *Step) bool {
	return s.object || p.Keys.Namespace != "" || kubeobject.NeedsOwnRevision(s.Key, nil)
}

func ofKubernetes(o kubeobject.Object) bool { return o.UID() != "" || o.Form == kubeobject.Opaque }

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
	object := kubeobject.Open(present.GetValue())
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
		p.Observer.Note(fmt.Sprintf("The rewind has deleted %s, and could not write the old object in its place. The history has the deleted one.", printable.Name(string(key))))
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

package rewind

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/keelson-io/keelson/internal/kube/kubeobject"
)

// This file writes Kubernetes objects beside the controllers, which answer each write at once (RW2, RW7).

// maxTries ends the race with a controller that makes its own object again each time. The rewind then reports a conflict.
const maxTries = 10

func (p *Plan) isObject(s *Step) bool {
	return s.object || p.Keys.Namespace != "" || kubeobject.NeedsOwnRevision(s.Key, nil)
}

// mayReplace reports whether the step's transaction must look out for another object of the same name.
func (p *Plan) mayReplace(s *Step) bool { return p.isObject(s) && s.Then != 0 && !p.OnlyDeleted }

// createdUpTo holds if the key is absent, or has existed since the revision.
func createdUpTo(key []byte, revision int64) *pb.Compare {
	return &pb.Compare{Key: key, Target: pb.Compare_CREATE, Result: pb.Compare_LESS, TargetUnion: &pb.Compare_CreateRevision{CreateRevision: revision + 1}}
}

// commit sends a transaction whose first step is s. For an object, it overcomes what controllers have done meanwhile.
func (p *Plan) commit(ctx context.Context, kv pb.KVClient, s *Step, txn *pb.TxnRequest) (*pb.TxnResponse, error) {
	for try := 1; ; try++ {
		resp, err := kv.Txn(ctx, txn)
		if err != nil || resp.Succeeded || !p.isObject(s) || p.OnlyDeleted || len(resp.Responses) != 1 || try == maxTries {
			return resp, err
		}
		present := found(resp.Responses[0])
		if try == 1 && present.GetModRevision() != s.Now && !p.Force {
			if present != nil && present.ModRevision <= p.began {
				return resp, nil
			}
			p.overwritten.Add(1)
		}
		created := present.GetCreateRevision()
		if put := txn.Success[0].GetRequestPut(); put != nil && present != nil && p.isAnother(present, put.Value) {
			if _, err := kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: s.Key}); err != nil {
				return nil, err
			}
			created = 0
		}
		txn.Compare = []*pb.Compare{createdUpTo(s.Key, created)}
	}
}

// isAnother reports whether a key has another object than old. A new key does not prove that, because an earlier rewind may have created it,
// and the delete of the same object would take its dependents. An encrypted object shows no UID, so only its age can tell.
func (p *Plan) isAnother(present *mvccpb.KeyValue, old []byte) bool {
	uid := kubeobject.Open(present.Value).UID()
	return uid != kubeobject.Open(old).UID() || uid == "" && present.CreateRevision > p.began
}

// found returns the key that a read has found, or nil.
func found(r *pb.ResponseOp) *mvccpb.KeyValue {
	if kvs := r.GetResponseRange().GetKvs(); len(kvs) > 0 {
		return kvs[0]
	}
	return nil
}

package locks

import (
	"bytes"
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/node/token"
)

const (
	// detachedTimeout bounds the requests that go on after a call was cancelled: creating its key, and deleting it.
	detachedTimeout = 10 * time.Second
	// deleteRetry is the pause between two attempts to delete a key.
	deleteRetry = 100 * time.Millisecond
)

// ticket is the key with which one call of Lock or Campaign takes its place in the queue. It learns that key from the requests of
// etcd's code, whose first transaction creates the key, or finds it.
//
// A call that fails must not leave its key in the queue. etcd's code does not ensure that: it deletes the key without the client's
// login, and not after every error. So its deletion is turned off, and ticket.giveUp deletes the key.
//
//   - A key is deleted only if the store has permitted the client to write it.
//   - A client may repeat a call with the same lease, and then hold the lock with the same key. So the first key of a queue stays.
//     The exception is etcd's: a call that has waited deletes its key at once, even if its turn has just come.
type ticket struct {
	pb.KVClient
	clientv3.Watcher
	passes *token.Passes

	key      []byte // nil until the first transaction has succeeded
	revision int64  // the key's create revision
	waited   bool
}

// newTicket returns a ticket, and the client that etcd's code must use for the call.
func (s *Services) newTicket() (*ticket, *clientv3.Client) {
	t := &ticket{KVClient: clientv3.RetryKVClient(s.client), Watcher: s.client.Watcher, passes: s.passes}
	ended, end := context.WithCancel(context.Background())
	end()
	client := clientv3.NewCtxClient(ended) // etcd's code would delete the key with this context
	client.KV, client.Watcher, client.Lease = clientv3.NewKVFromKVClient(t, s.client), t, s.client.Lease
	return t, client
}

// Txn implements pb.KVClient. The first transaction is not cancelled with the call, because its outcome would then be unknown.
func (t *ticket) Txn(ctx context.Context, r *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	if t.key != nil || ctx.Err() != nil {
		return t.KVClient.Txn(ctx, r, opts...)
	}
	detached, cancel := context.WithTimeout(context.WithoutCancel(ctx), detachedTimeout)
	defer cancel()
	resp, err := t.KVClient.Txn(detached, r, opts...)
	if err != nil {
		return nil, err
	}
	t.key, t.revision = r.Compare[0].Key, resp.Header.Revision
	if !resp.Succeeded {
		t.revision = resp.Responses[0].GetResponseRange().Kvs[0].CreateRevision
	}
	return resp, nil
}

// Watch implements clientv3.Watcher. etcd's code watches only while it waits for another key.
func (t *ticket) Watch(ctx context.Context, key string, opts ...clientv3.OpOption) clientv3.WatchChan {
	t.waited = true
	return t.Watcher.Watch(ctx, key, opts...)
}

// confirm returns an error if the key is gone. etcd's code checks that at the end of Lock, but not of Campaign.
func (t *ticket) confirm(ctx context.Context) error {
	resp, err := t.Range(ctx, &pb.RangeRequest{Key: t.key, KeysOnly: true})
	if err == nil && (len(resp.Kvs) == 0 || resp.Kvs[0].CreateRevision != t.revision) {
		return concurrency.ErrSessionExpired
	}
	return clientv3.ContextError(ctx, err)
}

// giveUp deletes the key of a failed call. It acts in the name of the client's user, whose login may have ended. If that user may not
// write the key any more, it acts as root. If that fails too, the key stays until its lease ends.
func (t *ticket) giveUp(ctx context.Context) {
	if t.key == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), detachedTimeout)
	defer cancel()
	asRoot, endRoot := t.passes.LendRoot(ctx)
	defer endRoot()
	request := t.deletionUnlessFirst()
	if t.waited {
		request = t.deletion()
	}
	for ; ctx.Err() == nil; request = t.deletionUnlessFirst() {
		_, err := t.KVClient.Txn(ctx, request)
		if errors.Is(err, rpctypes.ErrGRPCPermissionDenied) || errors.Is(err, rpctypes.ErrGRPCUserEmpty) {
			_, err = t.KVClient.Txn(asRoot, request)
		}
		if code := status.Code(err); code != codes.Unavailable && code != codes.DeadlineExceeded {
			return
		}
		wait.Sleep(ctx, deleteRetry)
	}
}

// deletion returns the transaction that deletes the key. A key that was deleted and created again belongs to another call, and stays.
func (t *ticket) deletion() *pb.TxnRequest {
	same := &pb.Compare{Key: t.key, Target: pb.Compare_CREATE, TargetUnion: &pb.Compare_CreateRevision{CreateRevision: t.revision}}
	del := &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: t.key}}
	return &pb.TxnRequest{Compare: []*pb.Compare{same}, Success: []*pb.RequestOp{{Request: del}}}
}

// deletionUnlessFirst is like deletion, but has no effect unless the queue has an older key. The first key may hold the lock.
func (t *ticket) deletionUnlessFirst() *pb.TxnRequest {
	prefix := t.key[:bytes.LastIndexByte(t.key, '/')+1]
	noneOlder := &pb.Compare{
		Key: prefix, RangeEnd: []byte(clientv3.GetPrefixRangeEnd(string(prefix))),
		Target: pb.Compare_CREATE, Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_CreateRevision{CreateRevision: t.revision - 1},
	}
	nested := &pb.RequestOp_RequestTxn{RequestTxn: t.deletion()}
	return &pb.TxnRequest{Compare: []*pb.Compare{noneOlder}, Failure: []*pb.RequestOp{{Request: nested}}}
}

package etcdv3

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"net"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/token"
)

// This file serves etcd's lock and election services, using etcd's code.
//
// Both services work as ordinary etcd clients: they store each lock or election candidate as a key with a lease.
// A waiting client watches for the deletion of the key ahead of its own. So the services only need a connection to their own server.
// Locks are valid on every server and survive leader changes.
//
// A client may wait for a lock forever. When a server stops, it cancels each such wait and deletes the waiting client's key.
// Otherwise the next client would have to wait until that key's lease expires.

// stopTimeout bounds how long Stop waits for cancelled calls to delete their keys.
const stopTimeout = time.Second

// Locks holds the lock and election services of one server.
type Locks struct {
	client   *clientv3.Client
	stopping context.Context // ends when Stop is called
	stop     context.CancelFunc
	passes   *token.Passes

	mu    sync.Mutex // ensures that calls.Add does not run after Stop has begun to wait
	calls sync.WaitGroup
}

// RegisterLocks adds the lock and election services to g. The services connect to their own server at the first request. They use the
// given token.Passes to act with the permissions of the requesting client. The caller must call Stop before the server stops.
func RegisterLocks(g *grpc.Server, dial func(context.Context) (net.Conn, error), passes *token.Passes) (*Locks, error) {
	client, err := clientv3.New(clientv3.Config{
		Endpoints:          []string{"locks"}, // appears only in error messages
		Logger:             zap.NewNop(),      // log nothing, because errors are returned to the client
		MaxCallSendMsgSize: math.MaxInt32,     // the server enforces its own maximum request size
		DialOptions: []grpc.DialOption{
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return dial(ctx) }),
			grpc.WithChainUnaryInterceptor(outlasting(passes), hideStaleLogin),
		},
	})
	if err != nil {
		return nil, fmt.Errorf("connect the services for locks: %w", err)
	}
	s := &Locks{client: client, passes: passes}
	s.stopping, s.stop = context.WithCancel(context.Background())
	v3lockpb.RegisterLockServer(g, &lockServer{s: s, LockServer: v3lock.NewLockServer(client)})
	v3electionpb.RegisterElectionServer(g, &electionServer{s: s, ElectionServer: v3election.NewElectionServer(client)})
	return s, nil
}

// outlasting lets a call outlast its client's login, as a watch does. Only the call's first request for keys checks the login.
func outlasting(passes *token.Passes) grpc.UnaryClientInterceptor {
	return func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, next grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		err := next(ctx, method, req, reply, cc, opts...)
		if err == nil && (method == pb.KV_Txn_FullMethodName || method == pb.KV_Range_FullMethodName) {
			passes.Outlast(ctx)
		}
		return err
	}
}

// staleLogin hides a refused login from etcd's client, which would repeat the request 100 times. That never helps: only the call's own
// client can log in again. Services.reason restores the error.
type staleLogin struct{ hidden error }

func (staleLogin) Error() string { return "the login is no longer valid" }

func hideStaleLogin(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, next grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	err := next(ctx, method, req, reply, cc, opts...)
	if known := rpctypes.Error(err); errors.Is(known, rpctypes.ErrInvalidAuthToken) || errors.Is(known, rpctypes.ErrAuthOldRevision) {
		return staleLogin{known}
	}
	return err
}

// Stop cancels all calls and refuses new ones. It waits up to a second for the calls to delete their keys. It is idempotent.
func (s *Locks) Stop() {
	s.mu.Lock()
	s.stop()
	s.mu.Unlock()
	done := make(chan struct{})
	go func() { s.calls.Wait(); close(done) }()
	select {
	case <-done:
	case <-time.After(stopTimeout):
	}
	_ = s.client.Close() // aborts the remaining calls; the error only reports the cancellation
}

// begin returns the context for a call. That context also ends when the server stops. The caller must call end.
func (s *Locks) begin(ctx context.Context) (_ context.Context, end func(), err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.stopping.Err() != nil {
		return nil, nil, rpctypes.ErrGRPCStopped
	}
	s.calls.Add(1)
	ctx, releasePass := s.passes.Lend(ctx)
	ctx, cancel := context.WithCancel(ctx)
	unregister := context.AfterFunc(s.stopping, cancel)
	return ctx, func() { unregister(); cancel(); releasePass(); s.calls.Done() }, nil
}

// callLock runs one method of a service.
func callLock[Request, Response any](ctx context.Context, s *Locks, r Request, method func(context.Context, Request) (Response, error)) (Response, error) {
	var none Response
	inner, end, err := s.begin(ctx)
	if err != nil {
		return none, err
	}
	defer end()
	response, err := method(inner, r)
	return response, s.reason(ctx, err)
}

// reason returns ErrGRPCStopped if Stop cancelled the call, and the cause of err otherwise.
func (s *Locks) reason(ctx context.Context, err error) error {
	if stale, ok := errors.AsType[staleLogin](err); ok {
		return stale.hidden
	}
	if errors.Is(err, context.Canceled) && ctx.Err() == nil && s.stopping.Err() != nil {
		return rpctypes.ErrGRPCStopped
	}
	return err
}

// lockServer wraps etcd's lock service so that Stop cancels its calls.
type lockServer struct {
	v3lockpb.LockServer
	s *Locks
}

func (l *lockServer) Lock(ctx context.Context, r *v3lockpb.LockRequest) (*v3lockpb.LockResponse, error) {
	return callLock(ctx, l.s, r, l.lock)
}

func (l *lockServer) lock(ctx context.Context, r *v3lockpb.LockRequest) (*v3lockpb.LockResponse, error) {
	t, client := l.s.newTicket()
	resp, err := v3lock.NewLockServer(client).Lock(ctx, r)
	if err != nil {
		t.giveUp(ctx)
	}
	return resp, err
}

func (l *lockServer) Unlock(ctx context.Context, r *v3lockpb.UnlockRequest) (*v3lockpb.UnlockResponse, error) {
	return callLock(ctx, l.s, r, l.LockServer.Unlock)
}

// electionServer wraps etcd's election service so that Stop cancels its calls.
type electionServer struct {
	v3electionpb.ElectionServer
	s *Locks
}

func (e *electionServer) Campaign(ctx context.Context, r *v3electionpb.CampaignRequest) (*v3electionpb.CampaignResponse, error) {
	return callLock(ctx, e.s, r, e.campaign)
}

func (e *electionServer) campaign(ctx context.Context, r *v3electionpb.CampaignRequest) (*v3electionpb.CampaignResponse, error) {
	t, client := e.s.newTicket()
	resp, err := v3election.NewElectionServer(client).Campaign(ctx, r)
	if err == nil {
		err = t.confirm(ctx)
	}
	if err != nil {
		t.giveUp(ctx)
		return nil, err
	}
	return resp, nil
}

func (e *electionServer) Proclaim(ctx context.Context, r *v3electionpb.ProclaimRequest) (*v3electionpb.ProclaimResponse, error) {
	return callLock(ctx, e.s, r, e.ElectionServer.Proclaim)
}

func (e *electionServer) Leader(ctx context.Context, r *v3electionpb.LeaderRequest) (*v3electionpb.LeaderResponse, error) {
	return callLock(ctx, e.s, r, e.ElectionServer.Leader)
}

func (e *electionServer) Resign(ctx context.Context, r *v3electionpb.ResignRequest) (*v3electionpb.ResignResponse, error) {
	return callLock(ctx, e.s, r, e.ElectionServer.Resign)
}

func (e *electionServer) Observe(r *v3electionpb.LeaderRequest, stream v3electionpb.Election_ObserveServer) error {
	ctx, end, err := e.s.begin(stream.Context())
	if err != nil {
		return err
	}
	defer end()
	err = e.ElectionServer.Observe(r, &lockStream{ServerStreamingServer: stream, ctx: ctx})
	return e.s.reason(stream.Context(), err)
}

// lockStream replaces a stream's context, so that Stop can cancel the stream.
type lockStream struct {
	grpc.ServerStreamingServer[v3electionpb.LeaderResponse]
	ctx context.Context
}

func (b *lockStream) Context() context.Context { return b.ctx }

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
func (s *Locks) newTicket() (*ticket, *clientv3.Client) {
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

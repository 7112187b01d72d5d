// Package locks serves etcd's lock and election services, using etcd's code.
//
// Both services work as ordinary etcd clients: they store each lock or election candidate as a key with a lease.
// A waiting client watches for the deletion of the key ahead of its own. So the services only need a connection to their own server.
// Locks are valid on every server and survive leader changes.
//
// A client may wait for a lock forever. When a server stops, it cancels each such wait and deletes the waiting client's key.
// Otherwise the next client would have to wait until that key's lease expires.
package locks

import (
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
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/node/token"
)

// stopTimeout bounds how long Stop waits for cancelled calls to delete their keys.
const stopTimeout = time.Second

// Services holds the lock and election services of one server.
type Services struct {
	client   *clientv3.Client
	stopping context.Context // ends when Stop is called
	stop     context.CancelFunc
	passes   *token.Passes

	mu    sync.Mutex // ensures that calls.Add does not run after Stop has begun to wait
	calls sync.WaitGroup
}

// Register adds the lock and election services to g. The services connect to their own server at the first request. They use the
// given token.Passes to act with the permissions of the requesting client. The caller must call Stop before the server stops.
func Register(g *grpc.Server, dial func(context.Context) (net.Conn, error), passes *token.Passes) (*Services, error) {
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
	s := &Services{client: client, passes: passes}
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
func (s *Services) Stop() {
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
func (s *Services) begin(ctx context.Context) (_ context.Context, end func(), err error) {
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

// call runs one method of a service.
func call[Request, Response any](ctx context.Context, s *Services, r Request, method func(context.Context, Request) (Response, error)) (Response, error) {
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
func (s *Services) reason(ctx context.Context, err error) error {
	if stale, ok := errors.AsType[staleLogin](err); ok {
		return stale.hidden
	}
	if errors.Is(err, context.Canceled) && ctx.Err() == nil && s.stopping.Err() != nil {
		return rpctypes.ErrGRPCStopped
	}
	return err
}

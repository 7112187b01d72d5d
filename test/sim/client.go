package sim

import (
	"context"
	"math"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
)

const (
	rootPassword = "secret"
	callTimeout  = 5 * time.Second
)

// connect returns the clients' connection to a server. It logs in by itself.
func (w *world) connect(n *node) *grpc.ClientConn {
	options := []grpc.DialOption{grpc.WithPerRPCCredentials(&w.login)}
	if n.index >= 0 { // a copy has clients of its own
		options = append(options, grpc.WithChainUnaryInterceptor(w.memory.intercept, w.enterInLedger))
	}
	if w.plan.hosted {
		options = append(options, w.asClient(busyStore))
	}
	return w.dial(n, options...)
}

func (w *world) dial(n *node, more ...grpc.DialOption) *grpc.ClientConn {
	pause := backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.5, MaxDelay: time.Second}
	conn, err := grpc.NewClient("passthrough:///"+n.name+":2379", append([]grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(w.net.Host(clientHost).Start().Connect),
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: pause, MinConnectTimeout: callTimeout}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 30 * time.Second, Timeout: 10 * time.Second}), // as kube-apiserver
		grpc.WithStaticStreamWindowSize(64 << 10),                                                               // a slow reader soon holds the server up
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)),
	}, more...)...)
	w.must(err)
	return conn
}

// route is the connection of some clients, which the operator may point at another server. It leads to one server at a time.
type route struct {
	conn atomic.Pointer[grpc.ClientConn]
}

// pointAt is like a restart of the clients: their open calls and streams end.
func (r *route) pointAt(n *node) {
	if old := r.conn.Swap(n.w.connect(n)); old != nil {
		old.Close()
	}
}

func (r *route) Invoke(ctx context.Context, method string, request, response any, opts ...grpc.CallOption) error {
	return r.conn.Load().Invoke(ctx, method, request, response, opts...)
}

func (r *route) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	return r.conn.Load().NewStream(ctx, desc, method, opts...)
}

// call sends one request with a timeout.
func call[Q, A any](method func(context.Context, Q, ...grpc.CallOption) (A, error), request Q) (A, error) {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	return method(ctx, request)
}

// login adds root's token to the clients' calls.
type login struct {
	wanted atomic.Bool
	token  atomic.Pointer[string]
}

func (l *login) RequireTransportSecurity() bool { return false }

func (l *login) GetRequestMetadata(ctx context.Context, _ ...string) (map[string]string, error) {
	info, _ := credentials.RequestInfoFromContext(ctx)
	if token := l.token.Load(); token != nil && info.Method != pb.Auth_Authenticate_FullMethodName {
		return map[string]string{rpctypes.TokenFieldNameGRPC: *token}, nil
	}
	return nil, nil
}

// logIn gets a new token. A failure leaves the old one.
func (w *world) logIn(n *node) error {
	resp, err := call(pb.NewAuthClient(n.conn).Authenticate, &pb.AuthenticateRequest{Name: "root", Password: rootPassword})
	if err == nil {
		w.login.token.Store(&resp.Token)
	}
	return err
}

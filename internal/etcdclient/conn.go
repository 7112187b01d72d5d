package etcdclient

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"strings"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/net/http2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
)

// Conn is a connection to one server. After Login, every call carries the user's token.
type Conn struct {
	*grpc.ClientConn
	token userToken
}

// New returns a connection to a gRPC target. It does not connect until the first RPC. A nil config disables TLS.
func New(target string, config *tls.Config, opts ...grpc.DialOption) (*Conn, error) {
	return newConn(target, credentialsOf(config), opts)
}

func credentialsOf(config *tls.Config) credentials.TransportCredentials {
	if config == nil {
		return insecure.NewCredentials()
	}
	return credentials.NewTLS(config)
}

func newConn(target string, creds credentials.TransportCredentials, opts []grpc.DialOption) (*Conn, error) {
	c := new(Conn)
	cc, err := grpc.NewClient(target, append(opts, grpc.WithTransportCredentials(creds), grpc.WithPerRPCCredentials(&c.token),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)))...)
	if err != nil {
		return nil, err
	}
	c.ClientConn = cc
	return c, nil
}

// First dials the comma-separated endpoints in order, and returns the first connection that succeeds. If all fail, it returns all errors.
func First(endpoints string, dial func(endpoint string) (*Conn, error)) (*Conn, error) {
	var errs []error
	for endpoint := range strings.SplitSeq(endpoints, ",") {
		c, err := dial(strings.TrimSpace(endpoint))
		if err == nil {
			return c, nil
		}
		errs = append(errs, fmt.Errorf("%s: %w", endpoint, err))
	}
	return nil, errors.Join(errs...)
}

// Login authenticates a user. It also succeeds if authentication is disabled, so a leftover ETCDCTL_USER does no harm.
func (c *Conn) Login(ctx context.Context, name, password string) error {
	resp, err := pb.NewAuthClient(c).Authenticate(ctx, &pb.AuthenticateRequest{Name: name, Password: password})
	if errors.Is(rpctypes.Error(err), rpctypes.ErrAuthNotEnabled) {
		return nil
	}
	c.token.text = resp.GetToken()
	return err
}

// LoggedIn reports whether Login has received a token.
func (c *Conn) LoggedIn() bool { return c.token.text != "" }

// userToken adds the token to each call. As in etcdctl, the token is sent even without TLS.
type userToken struct{ text string }

func (t *userToken) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	if t.text == "" {
		return nil, nil
	}
	return map[string]string{"token": t.text}, nil
}

func (t *userToken) RequireTransportSecurity() bool { return false }

// WithTimeout is like context.WithTimeout, but 0 sets no limit.
func WithTimeout(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	if timeout == 0 {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, timeout)
}

// WithCeiling is like context.WithTimeout, but a shorter CommandTimeout still counts.
func WithCeiling(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	if !hasOwnLimit(ctx) {
		ctx = context.WithValue(ctx, ceilingKey{}, true)
	}
	return context.WithTimeout(ctx, timeout)
}

type ceilingKey struct{}

// hasOwnLimit reports whether a call's deadline takes the place of CommandTimeout.
func hasOwnLimit(ctx context.Context) bool {
	_, bounded := ctx.Deadline()
	return bounded && ctx.Value(ceilingKey{}) == nil
}

// LimitWaits bounds the wait for each answer, and for each message of a stream. So a long transfer and a slow reader do no harm.
// A watch may be silent, so only its first message counts. A call that has a deadline keeps that one.
func LimitWaits(timeout time.Duration) []grpc.DialOption {
	if timeout == 0 {
		return nil
	}
	l := waitLimit(timeout)
	return []grpc.DialOption{grpc.WithUnaryInterceptor(l.unary), grpc.WithStreamInterceptor(l.stream)}
}

type waitLimit time.Duration

// await calls wait, and cancels its context if that takes too long.
func (l waitLimit) await(cancel context.CancelFunc, wait func() error) error {
	timer := time.AfterFunc(time.Duration(l), cancel)
	err := wait()
	if !timer.Stop() {
		return status.Errorf(codes.DeadlineExceeded, "no response within --command-timeout (%v)", time.Duration(l))
	}
	return err
}

func (l waitLimit) unary(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	if hasOwnLimit(ctx) {
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	return l.await(cancel, func() error { return invoke(ctx, method, req, reply, cc, opts...) })
}

func (l waitLimit) stream(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	if hasOwnLimit(ctx) {
		return open(ctx, desc, cc, method, opts...)
	}
	ctx, cancel := context.WithCancel(ctx)
	s := &limitedStream{limit: l, cancel: cancel, mayIdle: desc.ClientStreams && desc.ServerStreams}
	err := l.await(cancel, func() (err error) {
		s.ClientStream, err = open(ctx, desc, cc, method, opts...)
		return err
	})
	if err != nil {
		cancel()
		return nil, err
	}
	return s, nil
}

type limitedStream struct {
	grpc.ClientStream
	limit             waitLimit
	cancel            context.CancelFunc
	mayIdle, answered bool
}

func (s *limitedStream) RecvMsg(m any) (err error) {
	if s.mayIdle && s.answered {
		err = s.ClientStream.RecvMsg(m)
	} else {
		err = s.limit.await(s.cancel, func() error { return s.ClientStream.RecvMsg(m) })
	}
	s.answered = true
	if err != nil {
		s.cancel()
	}
	return err
}

// StreamLimit learns how many calls a server allows at once on one connection. gRPC makes further calls wait, and does not tell the number.
// The zero value is ready. It is safe for concurrent use.
type StreamLimit struct{ announced atomic.Uint32 }

// Get returns the limit of the newest connection that has had a response, or else 0.
func (l *StreamLimit) Get() uint32 { return l.announced.Load() }

// listeningCredentials shows each new connection to a StreamLimit.
type listeningCredentials struct {
	credentials.TransportCredentials
	limit *StreamLimit
}

func (c listeningCredentials) Clone() credentials.TransportCredentials {
	return listeningCredentials{c.TransportCredentials.Clone(), c.limit}
}

func (c listeningCredentials) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ClientHandshake(ctx, authority, raw)
	if err != nil {
		return nil, nil, err
	}
	return &listeningConn{Conn: conn, limit: c.limit, streams: math.MaxUint32}, info, nil
}

// listeningConn reads the server's frames up to its first response. A server may send its settings in several frames, as Keelson does.
type listeningConn struct {
	net.Conn
	limit   *StreamLimit // nil after the first response
	streams uint32
	unread  []byte // less than a frame. gRPC closes the connection if a frame is too long
}

func (c *listeningConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if c.limit != nil {
		c.listen(p[:n])
	}
	return n, err
}

func (c *listeningConn) listen(received []byte) {
	c.unread = append(c.unread, received...)
	for {
		rest := bytes.NewReader(c.unread)
		frame, err := http2.NewFramer(nil, rest).ReadFrame()
		if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
			return
		}
		c.unread = c.unread[len(c.unread)-rest.Len():]
		switch frame := frame.(type) {
		case *http2.SettingsFrame:
			if streams, ok := frame.Value(http2.SettingMaxConcurrentStreams); ok {
				c.streams = streams
			}
		case *http2.HeadersFrame:
			c.limit.announced.Store(c.streams)
			c.limit, c.unread = nil, nil
			return
		}
	}
}

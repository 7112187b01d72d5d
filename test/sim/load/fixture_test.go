package load

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/sim/simnet"
)

// cluster is some real servers in a bubble, and what the eras on them have reported.
type cluster struct {
	t       *testing.T
	net     *simnet.Net
	hosts   []*simnet.Host
	serving []int
	clients *simnet.Process
	opts    Options

	mu     sync.Mutex // guards broken during an era
	broken map[string]error
}

func startCluster(t *testing.T, size int, dialing ...grpc.DialOption) *cluster {
	c := &cluster{t: t, net: simnet.New(1), broken: map[string]error{}}
	c.clients = c.net.Host("clients").Start()
	c.opts.Reached = func(path string) {
		if !slices.Contains(Paths, path) {
			t.Errorf("Paths lacks %q", path)
		}
	}
	c.opts.Broken = func(promise string, err error) {
		c.mu.Lock()
		defer c.mu.Unlock()
		if c.broken[promise] == nil {
			c.broken[promise] = err
		}
	}
	var peers []string
	for i := range size {
		c.hosts = append(c.hosts, c.net.Host(fmt.Sprint("m", i)))
		c.serving = append(c.serving, i)
		peers = append(peers, fmt.Sprintf("m%d=http://%s:2380", i, c.hosts[i].IP()))
	}
	for i, host := range c.hosts {
		url := "http://" + host.IP().String()
		opts, _, err := config.Load(config.Input{Args: []string{
			fmt.Sprint("--name=m", i), "--data-dir=" + t.TempDir(), "--initial-cluster=" + strings.Join(peers, ","),
			"--listen-client-urls=" + url + ":2379", "--advertise-client-urls=" + url + ":2379",
			"--listen-peer-urls=" + url + ":2380", "--initial-advertise-peer-urls=" + url + ":2380", "--watch-progress-notify-interval=5s",
		}})
		assert.OK(t, err)
		opts.Machine.Network = host.Start()
		done := make(chan error, 1)
		go func() { done <- serve(t.Context(), opts) }()
		t.Cleanup(func() { assert.OK(t, <-done) })
		c.opts.Conns = append(c.opts.Conns, c.dial(host, dialing...))
	}
	return c
}

func serve(ctx context.Context, opts config.Options) error {
	node, err := server.Open(ctx, opts, server.Environment{Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		return err
	}
	return errors.Join(node.Run(ctx), node.Close())
}

func (c *cluster) dial(host *simnet.Host, dialing ...grpc.DialOption) *grpc.ClientConn {
	base := []grpc.DialOption{grpc.WithContextDialer(c.clients.Connect), grpc.WithTransportCredentials(insecure.NewCredentials())}
	conn, err := grpc.NewClient(fmt.Sprintf("passthrough:///%s:2379", host.IP()), append(base, dialing...)...)
	assert.OK(c.t, err)
	c.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// begin starts an era with the next seed.
func (c *cluster) begin() *Era {
	c.opts.Seed++
	e, err := Begin(c.t.Context(), c.opts)
	assert.OK(c.t, err)
	return e
}

// finish ends an era that must have kept all promises.
func (c *cluster) finish(e *Era) *Record {
	r := e.Finish(c.t.Context(), c.serving)
	c.t.Logf("%v: %d requests, revisions %d to %d", e, r.Requests(), r.First(), r.Last())
	for promise, err := range c.broken {
		c.t.Errorf("%s: %v", promise, err)
	}
	return r
}

// isolate cuts a member off from the others. Clients still reach it.
func (c *cluster) isolate(member int, during func()) {
	for i, other := range c.hosts {
		if i != member {
			defer c.net.Cut(c.hosts[member], other)()
			defer c.net.Cut(other, c.hosts[member])()
		}
	}
	during()
}

func hurry(e *Era, d time.Duration) {
	e.Hurry(d)
	time.Sleep(d)
}

// onCall replaces the calls with one type of request. send passes such a request, or one for keys, on to the server.
func onCall[Q, R proto.Message](lie func(request Q, reply R, send func(proto.Message) error) error) grpc.DialOption {
	return grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, next grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		request, ok := req.(Q)
		if !ok {
			return next(ctx, method, req, reply, cc, opts...)
		}
		return lie(proto.CloneOf(request), reply.(R), func(m proto.Message) error {
			if _, same := m.(Q); same {
				return next(ctx, method, m, reply, cc, opts...)
			}
			other, response := methodOf(m)
			return next(ctx, other, m, response, cc)
		})
	})
}

// onStream edits the streamed responses of one type. It drops those for which edit returns false.
func onStream[R any](edit func(R) bool) grpc.DialOption {
	return grpc.WithChainStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, next grpc.Streamer, opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		s, err := next(ctx, desc, cc, method, opts...)
		return editedStream[R]{s, edit}, err
	})
}

type editedStream[R any] struct {
	grpc.ClientStream
	edit func(R) bool
}

func (s editedStream[R]) RecvMsg(m any) error {
	for {
		err := s.ClientStream.RecvMsg(m)
		if r, ok := m.(R); err != nil || !ok || s.edit(r) {
			return err
		}
	}
}

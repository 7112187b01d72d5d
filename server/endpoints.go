package server

import (
	"cmp"
	"context"
	"net"
	"net/http"
	"net/url"
	"slices"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"

	"github.com/keelson-io/keelson/internal/locks"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/history"
	"github.com/keelson-io/keelson/server/history/historypb"
	"github.com/keelson-io/keelson/server/httpapi"
	"github.com/keelson-io/keelson/server/listen"
)

// endpoint is a group of URLs that serve the same protocols. Their sockets are bound early, in the function Open.
// So a port that is already in use causes an error before Node.Run is called.
type endpoint struct {
	name      string
	listeners []*listen.Listener
	grpc      bool
	http      bool
}

// bind opens the sockets of the client and metrics URLs.
func (n *Node) bind(ctx context.Context) error {
	o := &n.opts
	tls, err := n.clientTLS(slices.Concat(o.ListenClientURLs, o.ListenClientHTTPURLs), false)
	if err != nil {
		return err
	}
	apart := len(o.ListenClientHTTPURLs) > 0
	if err := n.open(ctx, endpoint{name: "client", grpc: true, http: !apart}, o.ListenClientURLs, tls); err != nil {
		return err
	}
	if err := n.open(ctx, endpoint{name: "client-http", http: true}, o.ListenClientHTTPURLs, tls); err != nil {
		return err
	}
	if len(o.ListenMetricsURLs) == 0 {
		return nil
	}
	// As in etcd, a client certificate on the metrics URLs must match the address that the client connects from.
	tls, err = n.clientTLS(o.ListenMetricsURLs, true)
	if err != nil {
		return err
	}
	return n.open(ctx, endpoint{name: "metrics", http: true}, o.ListenMetricsURLs, tls)
}

func (n *Node) open(ctx context.Context, e endpoint, urls []url.URL, tls *listen.TLS) error {
	if len(urls) == 0 {
		return nil
	}
	s := n.opts.SocketOptions
	err := AwaitUnused(ctx, n.logger, "a "+e.name+" URL's address", func() (err error) {
		e.listeners, err = listen.Open(urls, listen.Options{TLS: tls, ReusePort: s.ReusePort, ReuseAddress: s.ReuseAddress})
		return err
	})
	if err != nil {
		return err
	}
	n.endpoints = append(n.endpoints, e)
	return nil
}

// listen serves all endpoints until ctx ends. It runs the callback once the server has started to serve.
func (n *Node) listen(ctx context.Context, api etcdv3.Options, announce func(context.Context) error) error {
	// A watch stream stays open until its client closes it. So a stopping server must end these streams itself.
	streams, endStreams := context.WithCancel(context.WithoutCancel(ctx))
	defer endStreams()
	api.Stopping = streams.Done()
	g := etcdv3.Register(api, n.grpcOptions()...)
	healthpb.RegisterHealthServer(g, health.NewServer())
	historypb.RegisterHistoryServer(g, history.New(history.Options{Store: n.store, Cluster: api.Cluster.ID, Member: api.Cluster.Member}))

	var client *listen.Server
	self := func(ctx context.Context) (net.Conn, error) { return client.Dial(ctx) }
	lockService, err := locks.Register(g, self, &n.passes)
	if err != nil {
		return err
	}
	defer lockService.Stop()
	gateway, err := httpapi.NewGateway(int(n.opts.MaxRequestBytes), self)
	if err != nil {
		return err
	}
	defer gateway.Close()
	web, err := n.webAPI(gateway)
	if err != nil {
		return err
	}
	eg, ctx := errgroup.WithContext(ctx)
	// When the server stops, first cancel the calls that wait for a lock. After that, end the streams and stop serving.
	serving, stopServing := context.WithCancel(context.WithoutCancel(ctx))
	defer stopServing()
	context.AfterFunc(ctx, func() {
		lockService.Stop()
		endStreams()
		stopServing()
	})
	for _, e := range n.endpoints {
		o := listen.ServerOptions{
			Listeners: e.listeners, Name: "client", Log: n.logger, // etcd logs all endpoints as "client"
			StopTimeout: cmp.Or(n.host.StopTimeout, n.opts.RequestTimeout()), MaxConcurrentStreams: n.opts.MaxConcurrentStreams,
		}
		if e.grpc {
			o.GRPC = g
		}
		switch {
		case e.name == "metrics":
			o.HTTP = web.Metrics()
		case e.http:
			o.HTTP = web.Client()
		}
		s := listen.NewServer(o)
		if e.grpc {
			client = s
		}
		eg.Go(func() error { return s.Run(serving) })
	}
	eg.Go(func() error { return announce(ctx) })
	return eg.Wait()
}

// becameReady marks the server as ready. It is called when the other servers know this server's client URLs. etcd becomes ready at the
// same point. The server already accepts requests before it is ready.
func (n *Node) becameReady() {
	close(n.ready)
	n.logger.Info("ready to serve client requests", "addresses", n.opts.ListenClientURLs.Strings())
	for _, u := range slices.Concat(n.opts.ListenClientURLs, n.opts.ListenClientHTTPURLs) {
		how := "insecurely; this is strongly discouraged!"
		if secure(u) {
			how = "securely"
		}
		n.logger.Info("serving client traffic "+how, "address", u.Host+u.Path)
	}
	if n.host.OwnsProcess {
		notifySupervisor(n.logger)
	}
}

func (n *Node) webAPI(gateway http.Handler) (*httpapi.API, error) {
	o := httpapi.Options{
		Health: n, Versions: versions{}, Metrics: n.metrics,
		CORS: n.opts.CORS, HostWhitelist: n.opts.HostWhitelist,
		Pprof:                 n.opts.Pprof(),
		RejectCertificateName: func() bool { return n.opts.ClientTLS.ClientCertAuth && n.store.Index().AuthEnabled() },
		Log:                   n.logger,
	}
	if n.opts.EnableGRPCGateway {
		o.Gateway = gateway
	}
	return httpapi.New(o)
}

func (n *Node) grpcOptions() []grpc.ServerOption {
	opts := []grpc.ServerOption{
		grpc.Creds(n.counted.Credentials(listen.Credentials())),
		grpc.ChainStreamInterceptor(n.counted.Stream),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: n.opts.GRPCKeepAliveMinTime}),
	}
	if n.opts.GRPCKeepAliveInterval > 0 && n.opts.GRPCKeepAliveTimeout > 0 {
		opts = append(opts, grpc.KeepaliveParams(keepalive.ServerParameters{
			Time: n.opts.GRPCKeepAliveInterval, Timeout: n.opts.GRPCKeepAliveTimeout,
		}))
	}
	return opts
}

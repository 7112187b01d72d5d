package cluster

import (
	"context"
	"errors"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/spans"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/server/peer/peerpb"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// peerPort has the sockets of a member's peer URLs.
type peerPort struct {
	listen func() ([]*listen.Listener, error)
	needed chan struct{} // closed once the sockets are open

	mu        wait.Mutex
	listeners []*listen.Listener
	unwatch   func() // ends Cluster.watchForEarlier; may be nil
}

// bind opens the sockets, once.
func (p *peerPort) bind() (err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if wait.Closed(p.needed) {
		return nil
	}
	p.endWatch()
	if p.listeners, err = p.listen(); err == nil {
		close(p.needed)
	}
	return err
}

// endWatch frees the port. The caller holds p.mu.
func (p *peerPort) endWatch() {
	if p.unwatch != nil {
		p.unwatch()
		p.unwatch = nil
	}
}

// close closes all sockets.
func (p *peerPort) close() (err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.endWatch()
	for _, l := range p.listeners {
		err = errors.Join(err, l.Close())
	}
	return err
}

// listenBriefly opens the peer port of a starting member, and refuses all calls of gRPC there. It must be called before peerPort.bind.
func (c *Cluster) listenBriefly(ctx context.Context) (closePort func(), _ error) {
	refusal := status.Error(codes.Unavailable, c.flags.Name+" is starting")
	err := datastore.AwaitUnused(ctx, c.logger, "a peer URL's address", func() error {
		w, err := OpenWaiter(ctx, Options{Listen: c.port.listen, Logger: c.logger}, nil, refusal)
		if err == nil {
			closePort = w.Close
		}
		return err
	})
	return closePort, err
}

// serve serves the peer URLs once there is another member.
func (c *Cluster) serve(ctx context.Context, api etcdv3.Options) error {
	select {
	case <-c.port.needed:
	case <-ctx.Done():
		return nil
	}
	id := c.Self()
	guard := peer.NewGuard(peer.GuardOptions{
		Cluster: id.Cluster, Self: id.Member, Origin: id.Origin,
		Removed: c.refusesCaller, TooOld: c.connections().TooOld, HadEntries: c.hasPublished, Published: c.noteStranger,
		Count: c.peerCounter, Logger: c.logger,
		Seen: c.connections().Retry,
	})
	// A nil LeaderFinder keeps a request from being forwarded twice. If this server is not the leader, it answers a forwarded
	// write with NotLeader. The member that sent the write then looks for the leader again.
	api.LeaderFinder = nil
	api.Learner = nil
	api.Relay = nil
	api.ForMembers = true
	api.Stopping = ctx.Done()
	api.Observe = c.counted.Forwarded() // a forwarded request is counted by the member that received it from the client
	options := append(peer.ServerOptions(), grpc.Creds(api.Answers.Credentials(peer.Credentials(listen.Credentials()))),
		grpc.ChainUnaryInterceptor(exceptPeers(guard.Unary), c.answerClock), grpc.ChainStreamInterceptor(guard.Stream))
	server := etcdv3.New(api)
	g := server.Register(options...)
	peer.Register(g, service{c, server}, ctx.Done())
	peerpb.RegisterHealingServer(g, soundRowsService{log: c.log})
	if c.manager != nil {
		peerspb.RegisterPeersServer(g, admissionService{m: c.manager})
	}
	if c.pair != nil {
		peerspb.RegisterPairServer(g, pairService{p: c.pair})
	}
	return listen.NewServer(listen.ServerOptions{Listeners: c.port.listeners, Name: "peer", Log: c.logger, GRPC: g}).Run(ctx)
}

// service handles the calls of other members.
type service struct {
	*Cluster
	api *etcdv3.Server
}

var _ peer.Service = service{}

// Deliver implements peer.Service.
func (s service) Deliver(_ context.Context, m *raftpb.Message) error {
	err := s.log.Deliver(m)
	if errors.Is(err, raft.ErrBusy) {
		// The message was dropped. End the stream with an error, so that the sender's Raft learns of the loss.
		return status.Error(codes.ResourceExhausted, err.Error())
	}
	return err
}

// Located implements peer.Service.
func (s service) Located(ctx context.Context, urls []string, position int64) {
	s.recordPeerURLs(peer.From(ctx), peerLocation{urls, position})
}

// Answer implements peer.Service.
func (s service) Answer(ctx context.Context, c *peerpb.Call) (*peerpb.Answer, error) {
	if c.GetMethod() == store.FirstRootMethod {
		st := status.Convert(store.AddFirstRoot(ctx, s.store, c.GetRequest()))
		return &peerpb.Answer{Code: uint32(st.Code()), Text: st.Message(), Position: s.store.Index().End.Position}, nil
	}
	if answer := s.leadersPart(c.GetMethod()); answer != nil {
		response, err := answer(ctx, s.store, c.GetRequest())
		st := status.Convert(err)
		return &peerpb.Answer{Response: response, Code: uint32(st.Code()), Text: st.Message(), Position: s.store.Index().End.Position}, nil
	}
	if caller := c.GetCaller(); caller != nil {
		ctx = sqllog.WithCaller(ctx, &mvcc.Caller{User: caller.GetUser(), Password: caller.GetPassword(), LoginRev: caller.GetLoginRevision()})
	}
	if name := c.GetCertificate(); name != "" {
		ctx = sqllog.WithCertificate(ctx, name)
	}
	end := func(error) {}
	if parent := c.GetTraceparent(); parent != "" && s.tracer != nil {
		ctx, end = s.tracer.Continue(ctx, spans.Remote{Parent: parent, State: c.GetTracestate()}, c.GetMethod())
	}
	a := s.api.Answer(ctx, c.GetMethod(), c.GetRequest())
	end(a.Err)
	st := status.Convert(a.Err)
	return &peerpb.Answer{
		Response: a.Response, Code: uint32(st.Code()), Text: st.Message(), NotLeader: a.NotLeader, Position: a.Position,
	}, nil
}

// Renew implements peer.Service.
func (s service) Renew(ctx context.Context, lease int64) (ttl, position int64, err error) {
	ttl, err = s.lessor.Renew(ctx, lease)
	switch {
	case errors.Is(err, mvcc.ErrLeaseNotFound):
		ttl = 0
	case errors.Is(err, drivers.ErrNotLeader), errors.Is(err, drivers.ErrNoLeader), errors.Is(err, drivers.ErrNoQuorum), errors.Is(err, sqllog.ErrStalled):
		return 0, 0, errNotLeading // make the sender retry: a renewal is safe to repeat
	case err != nil:
		return 0, 0, status.FromContextError(err).Err()
	}
	return ttl, s.store.Index().End.Position, nil
}

// Publish implements peer.Service.
func (s service) Publish(ctx context.Context, name string, clientURLs []string) error {
	_, err := s.store.Do(ctx, &mvcc.PublishMember{ID: peer.From(ctx), Name: name, ClientURLs: clientURLs}, 0)
	if err != nil {
		return status.Error(codes.Unavailable, err.Error())
	}
	return nil
}

// Hashes implements peer.Service.
func (s service) Hashes(_ context.Context, positions []int64) ([]*peerpb.PositionHash, error) {
	hashes := s.log.HashesAt(positions)
	out := make([]*peerpb.PositionHash, len(hashes))
	for i, h := range hashes {
		out[i] = &peerpb.PositionHash{Position: h.Position, Hash: h.Sum}
	}
	return out, nil
}

const (
	// clockKey is the metadata in which two members tell each other their time, on a call of MemberList.
	clockKey = "keelson-clock"
	// clockGrace bounds the wait for the other members after the first has answered.
	clockGrace = 200 * time.Millisecond
)

// SyncClock implements store.Roster.
func (c *Cluster) SyncClock(ctx context.Context) {
	if c.exchangeClocks(ctx) || c.InCharge() {
		c.clock.Agree()
	}
}

// exchangeTime advances the clock to the time in md, if there is one. It returns the metadata that tells the resulting time.
func (c *Cluster) exchangeTime(md metadata.MD) metadata.MD {
	var millis int64
	if values := md.Get(clockKey); len(values) == 1 {
		if parsed, err := strconv.ParseInt(values[0], 10, 64); err == nil {
			millis = parsed
		}
	}
	return metadata.Pairs(clockKey, strconv.FormatInt(c.clock.Advance(millis), 10))
}

// answerClock is the interceptor that serves exchangeClocks. It must run after the peer.Guard.
func (c *Cluster) answerClock(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if told := metadata.ValueFromIncomingContext(ctx, clockKey); len(told) > 0 && peer.From(ctx) != 0 {
		if err := grpc.SetHeader(ctx, c.exchangeTime(metadata.MD{clockKey: told})); err != nil {
			return nil, err
		}
	}
	return next(ctx, req)
}

// exchangeClocks tells the other members this member's time, and learns theirs. It reports whether any member has answered.
func (c *Cluster) exchangeClocks(ctx context.Context) bool {
	net := c.connections()
	if net == nil {
		return false
	}
	ctx, cancel := context.WithCancel(metadata.NewOutgoingContext(ctx, c.exchangeTime(nil)))
	defer cancel()
	var calls sync.WaitGroup
	var answered atomic.Bool
	for _, m := range c.store.Index().Members() {
		conn, err := net.Conn(m.ID)
		if err != nil {
			continue // this member itself, or one that is not connected yet
		}
		calls.Go(func() {
			var header metadata.MD
			if _, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{}, grpc.Header(&header)); err == nil {
				c.exchangeTime(header)
				answered.Store(true)
				time.AfterFunc(clockGrace, cancel)
			}
		})
	}
	calls.Wait()
	return answered.Load()
}

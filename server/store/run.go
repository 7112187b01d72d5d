package store

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/history"
	"github.com/keelson-io/keelson/server/history/historypb"
	"github.com/keelson-io/keelson/server/quota"
	"github.com/keelson-io/keelson/server/snapshot"
	"github.com/keelson-io/keelson/server/usage"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// StopTime limits each of the last steps of a stopping server: handing over the leadership, and checkpointing the leases.
const StopTime = 2 * time.Second

// Front brings clients to a store.
type Front interface {
	// Offer is like Attachment.Offer, and is called after those of the attachments.
	Offer() Offer
	// Attach is called once, when the store has its IDs. It returns the tasks that serve g. They must stop gracefully.
	// They must accept no client before Store.AwaitAdmission has returned true.
	Attach(g *grpc.Server) ([]Task, error)
	// Dial returns a connection to g from within the process. The services for locks and elections are clients of their own store.
	Dial(ctx context.Context) (net.Conn, error)
	// Ready is called when the store has become ready.
	Ready()
}

// Run serves until ctx ends, this member is removed from its cluster, or serving fails. In the first two cases it stops gracefully.
// Start must have succeeded.
func (s *Store) Run(ctx context.Context, front Front) error {
	// The store, the log and other background tasks must run until all writers have stopped. So they get a context that outlives ctx.
	storeCtx, stopStore := context.WithCancel(context.WithoutCancel(ctx))
	defer stopStore()
	background, bctx := errgroup.WithContext(storeCtx)
	spawn := func(task Task) { background.Go(contain.Task(ctx, func() error { return task(bctx) })) }
	spawn(s.log.Run)
	spawn(s.Data.Run)
	spawn(s.Data.Follow)
	// The tasks of PastLastWrite also outlast a failed background task, to finish what they still can.
	lasting, stopLasting := context.WithCancel(storeCtx)
	defer stopLasting()
	var lasted sync.WaitGroup
	outlast := func(task Task) {
		lasted.Add(1)
		spawn(func(context.Context) error {
			defer lasted.Done()
			return task(lasting)
		})
	}

	serving, stopServing := context.WithCancel(bctx) // a failed background task stops the store, so it must stop the serving too
	reason := make(chan error, 1)
	go func() {
		defer stopServing()
		reason <- s.awaitStop(serving, ctx.Done())
	}()
	served := contain.Call(ctx, func() error { return s.serve(serving, front, spawners{spawn, outlast}) })
	stopServing()

	if s.quorate() && !s.opts.Dormant {
		s.stopLeases(storeCtx, context.Cause(ctx))
	}
	unsynced := s.Data.End(storeCtx)
	stopLasting()
	lasted.Wait()
	stopStore()
	// The reason for a stop comes before what the stop has done to the serving.
	for _, err := range []error{background.Wait(), <-reason, served} {
		if err != nil && !errors.Is(err, context.Canceled) { // a normal stop causes context.Canceled
			return errors.Join(s.withDataDescription(err), unsynced)
		}
	}
	return unsynced
}

func (s *Store) awaitStop(ctx context.Context, stop <-chan struct{}) error {
	if s.raft != nil {
		return s.raft.AwaitStop(ctx, stop)
	}
	select {
	case <-stop:
	case <-ctx.Done():
	}
	return nil
}

// spawners start the tasks that do not end with the serving.
type spawners struct{ background, pastLastWrite func(Task) }

// serve answers clients until ctx ends.
func (s *Store) serve(ctx context.Context, front Front, spawn spawners) error {
	if err := s.begin(ctx); err != nil {
		return err
	}
	member, err := s.Group.Identify(ctx)
	if err != nil {
		return fmt.Errorf("record the member: %w", err)
	}
	s.cluster.Store(member.ClusterID)
	s.member.Store(member.ID)
	s.logger.Info("this server is a member", "cluster_id", fmt.Sprintf("%x", member.ClusterID), "member_id", fmt.Sprintf("%x", member.ID), "revision", s.Data.Index().Rev)
	// The Guard normally waits for the end of a forced start. But the expiries of wakeLeases cannot be written without it.
	startGuard := sync.OnceFunc(func() { spawn.background(s.Guard.Run) })
	if s.Data.Index().Rest() != nil {
		startGuard()
	}
	if err := s.wakeLeases(ctx); err != nil {
		return err
	}
	if err := s.registerMetrics(); err != nil {
		return err
	}
	s.Snapshots = snapshot.New(s.snapshotOptions())
	api := s.apiOptions()
	api.OnPanic = contain.Handler(ctx)
	api.Quotas = new(quota.Guard)
	if err := api.Quotas.Register(s.opts.Reporting.Registry, s.Data.Index); err != nil {
		return err
	}
	g, gctx := errgroup.WithContext(ctx)
	run := func(task Task) { g.Go(contain.Task(ctx, func() error { return task(gctx) })) }
	run(s.relax(gctx))
	run(s.hub.Run)
	s.startAttachments(WithEngine, run)
	if !s.opts.Dormant {
		run(s.Lessor.Run)
		run(func(ctx context.Context) error { return s.Compactor.Run(sqllog.WithCaller(ctx, mvcc.ServerItself)) })
		run(func(ctx context.Context) error { return s.Data.Patrol(ctx, s.Settings.PatrolInterval) })
		run(s.giveWay)
	}
	if !s.Group.Launch(gctx, api, spawn.background) {
		return g.Wait()
	}
	startGuard()
	run(func(ctx context.Context) error {
		if err := s.beginAttachments(ctx); err != nil {
			return err
		}
		s.startAttachments(AfterLaunch, run)
		s.startAttachments(PastLastWrite, spawn.pastLastWrite)
		return s.serveClients(ctx, api, front)
	})
	return g.Wait()
}

// serveClients runs the gRPC services behind the front, until ctx ends.
func (s *Store) serveClients(ctx context.Context, api etcdv3.Options, front Front) error {
	// A watch stream stays open until its client closes it. So a stopping server must end these streams itself.
	streams, endStreams := context.WithCancel(context.WithoutCancel(ctx))
	defer endStreams()
	api.Stopping = streams.Done()
	g := etcdv3.Register(api, s.grpcOptions()...)
	defer g.Stop() // the front never serves g if the store stops before it admits clients
	healthpb.RegisterHealthServer(g, health.NewServer())
	historypb.RegisterHistoryServer(g, history.New(history.Options{Store: s.Data, Cluster: api.Cluster.ID, Member: api.Cluster.Member}))
	lockService, err := etcdv3.RegisterLocks(g, front.Dial, &s.passes)
	if err != nil {
		return err
	}
	defer lockService.Stop()
	offered, err := s.takeOffers(g, front)
	if err != nil {
		return err
	}
	s.overview = usage.New(offered.overview)
	usagepb.RegisterUsageServer(g, s.overview)
	tasks, err := front.Attach(g)
	if err != nil {
		return err
	}
	s.startAttachments(WithFront, func(task Task) { tasks = append(tasks, task) })
	eg, ctx := errgroup.WithContext(ctx)
	// When the server stops, first cancel the calls that wait for a lock. After that, end the streams and stop serving.
	serving, stopServing := context.WithCancel(context.WithoutCancel(ctx))
	defer stopServing()
	context.AfterFunc(ctx, func() {
		lockService.Stop()
		endStreams()
		stopServing()
	})
	defer s.watchConditions(ctx, offered.checks, offered.proofs)()
	eg.Go(contain.Task(ctx, func() error { return s.checkRegularly(ctx, s.overview) }))
	for _, task := range tasks {
		eg.Go(contain.Task(ctx, func() error { return task(serving) }))
	}
	ready := func() {
		close(s.ready)
		front.Ready()
	}
	eg.Go(contain.Task(ctx, func() error {
		if s.root != nil {
			return s.Group.Announce(ctx, func() { eg.Go(contain.Task(ctx, func() error { return s.root.run(ctx, ready) })) })
		}
		return s.Group.Announce(ctx, ready)
	}))
	return eg.Wait()
}

// ErrIdle is a cause for the end of Run's context. It says that the store has no clients, and will run again as soon as one comes.
// The leases then run on. After any other stop they stand still, as in etcd.
var ErrIdle = errors.New("the store has no clients")

// restTime limits the writes that let the leases run on.
const restTime = 15 * time.Second

// wakeLeases charges the leases with the time since a stop by ErrIdle.
func (s *Store) wakeLeases(ctx context.Context) error {
	if s.opts.Dormant {
		return nil
	}
	err := s.Lessor.Wake(ctx, s.Now)
	if err == nil {
		return nil
	}
	// A store with a full disk or an alarm must start, so that it can be mended. Its leases do not end on time anyway.
	if ctx.Err() == nil && (s.raft != nil || errors.Is(err, mvcc.ErrCorrupt)) {
		s.logger.Warn("the leases that expired while the store was unloaded could not be revoked yet", "error", err)
		return nil
	}
	return fmt.Errorf("revoke the leases that expired while the store was unloaded: %w", err)
}

// stopLeases records the leases of a store that has stopped serving for the given cause.
func (s *Store) stopLeases(ctx context.Context, cause error) {
	limit := StopTime
	idle := errors.Is(cause, ErrIdle) && s.isReady()
	if idle {
		limit = restTime
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	if !idle {
		s.Lessor.Stop(ctx)
	} else if err := s.Lessor.Rest(ctx, s.Now); err != nil {
		s.logger.Warn("the leases stand still until the store is loaded again", "error", err)
	}
}

func (s *Store) isReady() bool {
	return wait.Closed(s.ready)
}

// revisionAt implements compact.Options.RevisionAt.
func (s *Store) revisionAt(ctx context.Context, t time.Time) (int64, error) {
	extent, err := s.Data.Extent(ctx)
	if err != nil {
		return 0, err
	}
	rev, _, err := s.Data.RevisionAt(ctx, extent, s.opts.Machine.Now().Add(time.Until(t)).UnixMilli())
	if doubt, ok := errors.AsType[*walltime.Doubt](err); ok {
		return doubt.From.Revision, nil // the earliest candidate is old enough in any case
	}
	return rev, err
}

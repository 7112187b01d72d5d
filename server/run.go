package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/snapshot"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// stopTime limits each of the last steps of a stopping server: handing over the leadership, and checkpointing the leases.
const stopTime = 2 * time.Second

// Run serves until ctx ends, this member is removed from its cluster, or serving fails. In the first two cases it stops gracefully.
func (n *Node) Run(ctx context.Context) error {
	// The store, the log and other background tasks must run until all writers have stopped. So they get a context that outlives ctx.
	storeCtx, stopStore := context.WithCancel(context.WithoutCancel(ctx))
	defer stopStore()
	background, bctx := errgroup.WithContext(storeCtx)
	spawn := func(task func(context.Context) error) { background.Go(func() error { return task(bctx) }) }
	spawn(n.log.Run)
	spawn(n.store.Run)
	spawn(n.store.Follow)
	if n.host.OwnsProcess {
		spawn(manageMemory)
	}

	serving, stopServing := context.WithCancel(bctx) // a failed background task stops the store, so it must stop the serving too
	reason := make(chan error, 1)
	go func() {
		defer stopServing()
		reason <- n.group.awaitStop(serving, ctx.Done())
	}()
	served := n.serve(serving, spawn)
	stopServing()

	if n.group.quorate() {
		stopping, cancel := context.WithTimeout(storeCtx, stopTime)
		n.lessor.Stop(stopping)
		cancel()
	}
	stopStore()
	for _, err := range []error{background.Wait(), served, <-reason} {
		// Ignore context.Canceled, which a normal stop causes. Also ignore the removal of this member, as etcd does.
		if err != nil && !errors.Is(err, context.Canceled) && !errors.Is(err, errRemoved) {
			return err
		}
	}
	return nil
}

// serve answers clients until ctx ends.
func (n *Node) serve(ctx context.Context, spawn func(func(context.Context) error)) error {
	member, err := n.group.identify(ctx)
	if err != nil {
		return fmt.Errorf("record the member: %w", err)
	}
	n.member.Store(member.ID)
	n.logger.Info("this server is a member", "cluster_id", fmt.Sprintf("%x", member.ClusterID), "member_id", fmt.Sprintf("%x", member.ID), "revision", n.store.Index().Rev)
	if err := n.registerMetrics(member.ID); err != nil {
		return err
	}
	snapshots := snapshot.New(n.snapshotOptions(member.ClusterID))
	api := n.apiOptions(member, snapshots)
	g, gctx := errgroup.WithContext(ctx)
	g.Go(func() error { return n.hub.Run(gctx) })
	g.Go(func() error { return n.lessor.Run(gctx) })
	g.Go(func() error { return n.compactor.Run(sqllog.WithCaller(gctx, mvcc.ServerItself)) })
	if n.backups != nil {
		runner := n.newBackupRunner(member.ClusterID, snapshots)
		if err := n.metrics.Register(runner); err != nil {
			return fmt.Errorf("register metrics: %w", err)
		}
		g.Go(func() error { return runner.Run(gctx) })
	}
	n.group.launch(gctx, api, spawn)
	announce := func(ctx context.Context) error { return n.group.announce(ctx, n.becameReady) }
	g.Go(func() error { return n.listen(gctx, api, announce) })
	return g.Wait()
}

func (n *Node) apiOptions(member *mvcc.Member, snapshots *snapshot.Maker) etcdv3.Options {
	api := etcdv3.Options{
		Store: n.store, Hub: n.hub, Lessor: n.lessor, Backend: n.log, Compactor: n.compactor, Snapshots: snapshots,
		Cluster: etcdv3.Cluster{
			ID: member.ClusterID, Member: member.ID, Term: n.group.term, Version: cmp.Or(n.host.Version, config.EtcdVersion()), Members: n.group.Members,
		},
		Logger:               n.logger,
		MaxTxnOps:            int(n.opts.MaxTxnOps),
		MaxRequestBytes:      int(n.opts.MaxRequestBytes),
		QuotaBytes:           n.opts.QuotaBackendBytes,
		ProgressInterval:     n.opts.WatchProgressNotifyInterval,
		SlowRequest:          n.opts.WarningUnaryRequestDuration,
		SlowApply:            max(n.opts.WarningApplyDuration, 1), // as in etcd, a flag value of 0 makes every request count as slow
		MaxConcurrentStreams: n.opts.MaxConcurrentStreams,
		BcryptCost:           int(n.opts.BcryptCost),
		Observe:              n.counted,
		Failure:              n.failure,
		Healthy:              n.healthy,
		Tokens:               n.tokens,
		Passes:               &n.passes,
		ClientCertAuth:       n.opts.ClientTLS.ClientCertAuth,
		MayEnableAuth:        n.mayEnableAuth,
	}
	api.Cluster.CannotGrow = n.opts.InMemory() || len(n.opts.ListenPeerURLs) == 0 && n.hasFiles()
	n.group.wireAPI(&api)
	return api
}

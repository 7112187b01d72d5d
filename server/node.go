package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/compact"
	"github.com/keelson-io/keelson/drivers/memory"
	"github.com/keelson-io/keelson/drivers/postgres"
	"github.com/keelson-io/keelson/internal/token"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/lessor"
	"github.com/keelson-io/keelson/watch"
)

// Node is one server: a store on a log, and the API in front of the store.
type Node struct {
	opts   config.Options
	host   Host
	logger *slog.Logger

	log       Datastore
	store     *sqllog.Store
	group     group
	ready     chan struct{} // closed by becameReady
	member    atomic.Uint64 // this server's id, once it is known
	hub       *watch.Hub
	lessor    *lessor.Lessor
	compactor *compact.Compactor
	metrics   *prometheus.Registry
	counted   *metrics.Metrics
	endpoints []endpoint
	backups   *backups // nil without a backup schedule
	walDir    *os.File // the --wal-dir, locked; nil if there is none
	peering   *peering // nil until peeringOnce is called
	tokens    token.Provider
	passes    token.Passes
	clock     storeClock
}

// Open opens the log, loads the store and binds the sockets. It waits a while if another server still holds the directory or a port.
// Call Run to serve. The caller must call Close.
func Open(ctx context.Context, opts config.Options, logger *slog.Logger) (*Node, error) {
	return OpenIn(ctx, opts, Host{Logger: logger, OwnsProcess: true, OpenBucket: BackupTarget})
}

// OpenIn is like Open, for a server embedded in the program that host describes.
func OpenIn(ctx context.Context, opts config.Options, host Host) (*Node, error) {
	n := &Node{opts: opts, host: host, logger: host.Logger, ready: make(chan struct{}), metrics: prometheus.NewRegistry(), counted: metrics.New(metrics.Options{
		SlowApply: opts.WarningApplyDuration, Extensive: opts.Metrics == config.MetricsExtensive,
	})}
	if err := n.prepare(ctx); err != nil {
		return nil, errors.Join(err, n.Close())
	}
	return n, nil
}

func (n *Node) prepare(ctx context.Context) error {
	if err := refuseOthers(n.opts); err != nil {
		return err
	}
	n.raftDefaults()
	var err error
	tokens := token.Options{TTL: time.Duration(n.opts.AuthTokenTTL) * time.Second, Clock: n.storeTime, Logger: n.logger}
	if n.tokens, err = token.New(n.opts.AuthToken, tokens); err != nil {
		return fmt.Errorf("--auth-token: %w", err)
	}
	if err := n.openBackups(); err != nil {
		return err
	}
	if err := n.acquireLog(ctx); err != nil {
		return err
	}
	if err := n.load(ctx); err != nil {
		return err
	}
	if err := n.group.start(ctx); err != nil {
		return err
	}
	if err := n.bind(ctx); err != nil {
		return err
	}
	return n.finishSockets()
}

// load reads the log into the store, and connects the parts that react to the store's changes.
func (n *Node) load(ctx context.Context) (err error) {
	n.hub = watch.NewHub(watch.Options{Logger: n.logger})
	leases := lessor.Options{Logger: n.logger}
	n.group.wireLessor(&leases)
	n.lessor = lessor.New(leases)
	store := sqllog.Options{
		Log: n.log, Logger: n.logger, Server: n.member.Load, MinLeaseTTL: minLeaseTTL(n.opts), Timeout: n.opts.RequestTimeout(),
		Publish: n.published, Leases: n.leasesChanged, Appended: n.appended, Applied: n.counted.Applied, Pruned: n.counted.Pruned,
		Reloaded: n.reloaded, Diverged: n.hub.Break, Compacted: n.compacted,
		Auth: n.hub.Restrict, Corrupt: n.group.corrupt, Retain: n.opts.HistoryRetention, Pressed: n.pressed,
	}
	n.group.wireStore(&store)
	if n.store, err = sqllog.Open(ctx, store); err != nil {
		return err
	}
	n.hub.Attach(n.store)
	n.lessor.Attach(n.store)
	auto, err := n.opts.AutoCompaction()
	if err != nil {
		return err
	}
	n.compactor = compact.New(compact.Options{
		Store: n.counted.Compactions(n.store), Logger: n.logger, Mode: compact.Mode(n.opts.AutoCompactionMode),
		Period: auto.Period, Revisions: auto.Revisions, MinRevisions: n.host.MinRevisions,
		Due: n.store.Due, DueEvery: n.opts.HistoryRetention / 16,
	})
	return nil
}

// acquireLog opens the log as soon as no other process uses it.
func (n *Node) acquireLog(ctx context.Context) error {
	if err := AwaitUnused(ctx, n.logger, "the --wal-dir "+n.opts.WALDir, n.lockWALDir); err != nil {
		return err
	}
	err := AwaitUnused(ctx, n.logger, "the data directory "+n.opts.DataDir, func() error { return n.openLog(ctx) })
	if err != nil {
		return err
	}
	return n.defragFirst(ctx)
}

// hasFiles reports whether the store is in this server's data directory.
func (n *Node) hasFiles() bool { return n.opts.Datastore == "" }

// openLog opens the configured log, and sets n.group to the matching implementation.
func (n *Node) openLog(ctx context.Context) error {
	if n.hasFiles() {
		c, err := n.openCluster(ctx)
		if err == nil {
			n.log, n.group = c.log, c
		}
		return err
	}
	if n.opts.InMemory() {
		n.logger.Warn("all data are in memory: they are lost when the server stops")
		log := memory.NewDatastore()
		n.log, n.group = log, newEquals(n, log)
		return nil
	}
	o := n.host.Postgres
	o.URL, o.Name, o.PasswordFile, o.Logger = n.opts.Datastore, n.opts.DatastoreName, n.opts.DatastorePasswordFile, n.logger
	return postgres.Await(ctx, n.logger, func() error {
		log, err := postgres.Open(ctx, o)
		if err == nil {
			n.log, n.group = log, newEquals(n, log)
		}
		return err
	})
}

// minLeaseTTL returns the shortest lease TTL, as in etcd: 1.5 election timeouts, rounded up to whole seconds.
func minLeaseTTL(opts config.Options) int64 {
	ticks := opts.ElectionTimeout / opts.HeartbeatInterval
	ms := (3 * ticks) / 2 * opts.HeartbeatInterval
	return int64((ms + 999) / 1000)
}

// Close closes the sockets and the log. Run must have returned.
func (n *Node) Close() error {
	var errs []error
	for _, e := range n.endpoints {
		for _, l := range e.listeners {
			errs = append(errs, l.Close())
		}
	}
	if n.group != nil {
		errs = append(errs, n.group.close())
	}
	if n.walDir != nil {
		errs = append(errs, n.walDir.Close())
	}
	return errors.Join(errs...)
}

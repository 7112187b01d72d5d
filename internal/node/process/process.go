package process

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/base/budget"
	"github.com/keelson-io/keelson/internal/base/condition"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/fair"
	"github.com/keelson-io/keelson/internal/node/cluster"
	"github.com/keelson-io/keelson/internal/node/equals"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/selfmanage/peerspb"
	"github.com/keelson-io/keelson/internal/token"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/server/peer"
)

// Process is one server: its options and sockets, and the store that it serves.
type Process struct {
	opts    config.Options
	given   config.Options // the options before the start changed any
	host    Host
	logger  *slog.Logger
	metrics *prometheus.Registry
	counted *metrics.Metrics
	answers *budget.Budget // nil if the budget is turned off
	tracer  Tracer         // nil without tracing
	// conditions are those of the start and of the store. They end with the Process.
	conditions *condition.List

	joinable  *peer.ClusterView  // a running cluster that --restore-if-empty has found, or nil
	admission *peerspb.Admission // what the leader has granted a server with --peers, or nil
	recover   bool               // "keelson member recover" has ended the last run
	refused   bool               // the start has waited because the database had lost writes
	opened    bool               // the start has got as far as a member's files
	rejoined  bool               // this run or an earlier one has given up damaged data
	again     *cluster.Again     // why the last run has ended, or nil

	ofHost  bool     // the Process has a host's sockets, and no store
	hosting *Hosting // nil unless the store is one of a host's
	tenant  Tenant
	share   *fair.Share
	clients *listen.Server // serves gRPC; set when the store runs

	past   equals.Log // the log that OpenPast was given, or nil
	walDir *os.File   // the --wal-dir, locked; nil if there is none
	log    store.Log
	group  store.Group
	closer io.Closer // closes the log, and all connections to other servers
	store  *store.Store

	endpoints []endpoint
	lobby     *lobby   // nil unless the server may wait, and has metrics URLs
	backups   *backups // nil without a backup schedule
	closed    bool
}

// Open opens the log, loads the store and binds the sockets. It waits a while if another server still holds the directory or a port.
// Call Run to serve. The caller must call Close.
func Open(ctx context.Context, opts config.Options, host Host) (*Process, error) {
	return open(ctx, opts, host, nil)
}

func open(ctx context.Context, opts config.Options, host Host, past equals.Log) (*Process, error) {
	return newProcess(opts, host, past).start(ctx)
}

func newProcess(opts config.Options, host Host, past equals.Log) *Process {
	return &Process{
		opts: opts, given: opts, host: host, past: past, logger: host.Logger, conditions: condition.NewList(host.Logger),
		metrics: prometheus.NewRegistry(),
		counted: metrics.New(metrics.Options{SlowApply: opts.WarningApplyDuration, Extensive: opts.Metrics == config.MetricsExtensive}),
	}
}

// start prepares p, and returns it. If p turns out to be a removed member with --peers, the result is its successor.
func (p *Process) start(ctx context.Context) (*Process, error) {
	err := contain.Call(ctx, func() error { return p.prepare(ctx) })
	if err == nil {
		return p, nil
	}
	next, err := p.successor(err)
	if next == nil {
		return nil, errors.Join(err, p.Close())
	}
	return next.start(ctx)
}

func (p *Process) prepare(ctx context.Context) error {
	if err := refuseOthers(p.opts); err != nil {
		return err
	}
	if err := p.openLobby(ctx); err != nil {
		return err
	}
	p.raftDefaults()
	tokens, err := p.newTokens()
	if err != nil {
		return err
	}
	rootPassword, err := readRootPassword(p.opts.InitialRootPasswordFile)
	if err != nil {
		return err
	}
	if err := p.openTracer(); err != nil {
		return err
	}
	if err := p.openBackups(); err != nil {
		return err
	}
	if err := p.findData(ctx); err != nil {
		return err
	}
	if err := p.openLog(ctx); err != nil {
		return err
	}
	if err := p.defragFirst(ctx); err != nil {
		return err
	}
	o, err := p.storeOptions(tokens)
	if err != nil {
		return err
	}
	o.Auth.InitialRootPassword = rootPassword
	if p.store, err = store.Open(ctx, o); err != nil {
		return p.awaitSettled(ctx, err)
	}
	if err := p.bind(ctx); err != nil {
		return err
	}
	return p.finishSockets()
}

func (p *Process) newTokens() (token.Provider, error) {
	tokens, err := token.New(p.opts.AuthToken, token.Options{
		TTL: time.Duration(p.opts.AuthTokenTTL) * time.Second, Logger: p.logger, Clock: func() (time.Time, error) { return p.store.Now() },
		Store: p.tenant.ID,
	})
	if err != nil {
		return nil, fmt.Errorf("--auth-token: %w", err)
	}
	return tokens, nil
}

// Run serves until ctx ends, this member is removed from its cluster, or serving fails. In the first two cases it stops gracefully.
// With --peers or on Postgres, pass the result to Next.
func (p *Process) Run(ctx context.Context) error {
	if p.host.OwnsProcess {
		running, stop := context.WithCancel(context.WithoutCancel(ctx))
		var tuning sync.WaitGroup
		defer tuning.Wait()
		defer stop()
		tuning.Go(func() { manageMemory(running) })
	}
	f := &front{Process: p}
	defer f.close()
	return p.store.Run(ctx, f)
}

// Store returns the store that the process serves.
func (p *Process) Store() *store.Store { return p.store }

// ClientURLs returns the URLs that the server advertises to clients.
func (p *Process) ClientURLs() []string { return p.opts.AdvertiseClientURLs.Strings() }

// Conditions returns the states of this server that need an operator.
func (p *Process) Conditions() *condition.List { return p.conditions }

// Metrics returns the server's metrics. They are complete when the server is ready.
func (p *Process) Metrics() prometheus.Collector { return p.metrics }

// Close closes the sockets and the log. Run must have returned. A second call does nothing.
func (p *Process) Close() error {
	if p.closed {
		return nil
	}
	p.closed = true
	var errs []error
	p.lobby.close()
	for _, e := range p.endpoints {
		for _, l := range e.listeners {
			if !e.lobby {
				errs = append(errs, l.Close())
			}
		}
	}
	if p.store != nil {
		p.store.Close()
	}
	if p.closer != nil {
		errs = append(errs, p.closer.Close())
	}
	if p.walDir != nil {
		errs = append(errs, p.walDir.Close())
	}
	if p.tracer != nil {
		p.tracer.Close()
	}
	return errors.Join(errs...)
}

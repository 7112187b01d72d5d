package process

import (
	"errors"
	"io"
	"log/slog"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/damage/healing"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/node/token"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/metrics"
)

// assembly builds a store from the flags, and owns what it opens for that. Each role that has a store embeds one, and calls
// configure, starter.openLog, storeOptions and openStore, in this order.
type assembly struct {
	opts    config.Options
	host    Host
	logger  *slog.Logger
	metrics *prometheus.Registry
	counted *metrics.Metrics
	// conditions are those of the start and of the store. They end with the assembly.
	conditions   *condition.List
	installation selfmanage.Installation
	// hosted is set for a store of a host, which checks the disk and the certificates once for all stores.
	hosted bool
	// remedies make the plans for the backup's conditions. They read opened, which is the store as soon as it has loaded.
	remedies restore.Remedies
	opened   atomic.Pointer[store.Store]

	// openKeeper sets this field.
	keeper *pki.Keeper

	// configure sets these fields.
	tokens       token.Provider
	rootPassword string
	tracer       Tracer // nil without tracing
	backups      *backups.Set

	// starter.openLog sets these fields.
	walDir   io.Closer // the --wal-dir, locked; nil if there is none
	log      store.Log
	logFiles store.Files // nil with --datastore
	group    store.Group
	closer   io.Closer // closes the log, and all connections to other servers

	// clusterOptions sets this field.
	peerTLS peerTLS

	// storeOptions sets this field.
	features features

	// openStore sets these fields.
	healer *healing.Healer
	store  *store.Store
	front  *front

	closed bool
}

func newAssembly(opts config.Options, host Host) *assembly {
	a := &assembly{
		opts: opts, host: host, logger: host.Logger, conditions: condition.NewListOn(opts.Machine, host.Logger),
		metrics: prometheus.NewRegistry(),
		counted: metrics.New(metrics.Options{SlowApply: opts.WarningApplyDuration, Extensive: opts.Metrics == config.MetricsExtensive}),
	}
	site := siteOf(&opts, host)
	a.conditions.Locate(site)
	a.installation = installationOf(site, opts.PKIDir)
	a.conditions.Uses(storageOf(&opts), placesOf(&opts)...)
	if host.ShareConditions != nil {
		host.ShareConditions(a.conditions)
	}
	a.remedies = restore.Remedies{Flags: &a.opts, Server: true, Installed: site.Alike, Dir: a.installation.Dir, Members: a.members}
	return a
}

// configure makes the parts that need no data, so that a wrong flag is refused before any wait. tenantID is empty outside a host.
func (a *assembly) configure(tenantID string) (err error) {
	setRaftDefaults(&a.opts, a.logger)
	clock := func() (time.Time, error) { return a.store.Now() }
	if a.tokens, err = tokensOf(&a.opts, token.Options{Logger: a.logger, Clock: clock, Store: tenantID}); err != nil {
		return err
	}
	if a.rootPassword, err = readRootPassword(a.opts.InitialRootPasswordFile); err != nil {
		return err
	}
	if a.tracer, err = openTracer(&a.opts, a.logger); err != nil {
		return err
	}
	if tenantID == "" { // a host checks the key once
		if err := a.checkHealingKey(); err != nil {
			return err
		}
	}
	a.backups, err = backups.New(&a.opts, &a.remedies)
	return err
}

// Store returns the store that the process serves.
func (a *assembly) Store() *store.Store { return a.store }

// ClientURLs returns the URLs that the server advertises to clients.
func (a *assembly) ClientURLs() []string { return a.opts.AdvertiseClientURLs.Strings() }

// Conditions returns the states of this server that need an operator.
func (a *assembly) Conditions() *condition.List { return a.conditions }

// Metrics returns the server's metrics. They are complete when the server is ready.
func (a *assembly) Metrics() prometheus.Collector { return a.metrics }

// Close closes the store and the log. Run must have returned. A second call does nothing.
func (a *assembly) Close() error {
	if a.closed {
		return nil
	}
	a.closed = true
	var errs []error
	if a.store != nil {
		a.store.Close()
	}
	if a.closer != nil {
		errs = append(errs, a.closer.Close())
	}
	if a.keeper != nil {
		a.keeper.Close()
	}
	if a.walDir != nil {
		errs = append(errs, a.walDir.Close())
	}
	if a.tracer != nil {
		a.tracer.Close()
	}
	return errors.Join(errs...)
}

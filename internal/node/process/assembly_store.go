package process

import (
	"cmp"
	"context"
	"math"
	"os"

	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"

	"github.com/keelson-io/keelson/compact"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/node/budget"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/datastore"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/diagnose"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/httpapi"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/sqllog"
)

// storeOptions translates the flags for the store and its features. The role adds to the result, and passes it to openStore.
func (a *assembly) storeOptions(shared *store.Shared) (store.Options, error) {
	f := &a.opts
	auto, err := f.AutoCompaction()
	if err != nil {
		return store.Options{}, err
	}
	o := store.Options{
		Log: a.log, Group: a.group, Logger: a.logger, Conditions: a.conditions, Shared: shared, Machine: f.Machine,
		Limits: store.Limits{
			Timeout: f.RequestTimeout(), MinLeaseTTL: minLeaseTTL(*f), QuotaBytes: f.QuotaBackendBytes,
			MaxTxnOps: int(min(f.MaxTxnOps, math.MaxInt)), MaxRequestBytes: int(min(f.MaxRequestBytes, math.MaxInt)),
			MaxConcurrentStreams: f.MaxConcurrentStreams, KeepaliveMinTime: f.GRPCKeepAliveMinTime,
			MaxLearners: f.MaxLearners, StrictReconfigCheck: f.StrictReconfigCheck,
			CannotGrow: f.InMemory() || f.Relaxed() || len(f.ListenPeerURLs) == 0 && hasFiles(f),
		},
		History: store.History{
			Mode: compact.Mode(f.AutoCompactionMode), Period: auto.Period, Revisions: auto.Revisions,
			MinRevisions: a.host.MinRevisions, Retention: f.HistoryRetention, CertificateInPuts: f.HistoryCertificateNames,
		},
		Auth: store.Auth{
			Tokens: a.tokens, BcryptCost: int(f.BcryptCost), ClientCertAuth: f.ClientTLS.ClientCertAuth, InitialRootPassword: a.rootPassword,
			PlanForUser: a.planForUser,
		},
		Reporting: store.Reporting{
			Counted: a.counted, Registry: a.metrics, Guest: !a.host.OwnsProcess, Version: a.host.Version,
			SlowRequest: f.WarningUnaryRequestDuration, SlowApply: f.WarningApplyDuration, NamePrefixes: f.MetricsNamePrefixes,
		},
		Restorer:         &a.remedies,
		ProgressInterval: f.WatchProgressNotifyInterval,
		SnapshotDir:      snapshotDirsOf(f, a.logger).choose,
		Tracer:           a.tracer,
		GRPC:             a.grpcOptions(shared.Answers),
	}
	a.configureFeatures()
	client := clientOf(f)
	if a.host.OwnsProcess && usesDatabase(f) && f.BackupDestination().IsSet() {
		client.Restore = []remedy.Step{a.remedies.IntoEmpty()}
	}
	o.Diagnose = func(err error) (string, remedy.Plan) { return diagnose.Database(err, client) }
	if f.Relaxed() {
		o.Relaxed = &sqllog.Relaxed{Interval: cmp.Or(f.SyncInterval, config.DefaultSyncInterval), Prefixes: f.RelaxedPrefixes()}
	}
	if hasFiles(f) {
		o.Dirs = append(o.Dirs, restore.Absolute(f.DataDir))
		o.Database = restore.Absolute(datadir.Database.In(f.DataDir))
		a.watchFiles(&o)
		if o.PendingLineage, err = restore.PendingLineage(f.DataDir, a.logger); err != nil {
			return store.Options{}, err
		}
	}
	if hasFiles(f) && f.WALDir != "" {
		o.Dirs = append(o.Dirs, restore.Absolute(f.WALDir))
	}
	a.watchCertificates()
	a.watchKeeper()
	if !f.InMemory() {
		o.PatrolInterval = f.PatrolInterval
	}
	for _, feature := range f.FeatureGates.Features() {
		o.Reporting.Features = append(o.Reporting.Features, metrics.Feature(feature))
	}
	return o, nil
}

// watchFiles adds the evidence that the data directory would start the server.
func (a *assembly) watchFiles(o *store.Options) {
	dir := directoryProof{datastore.Dirs(&a.opts), &a.remedies}
	o.Files = a.logFiles
	a.check(dir.checkLoss)
	a.prove(condition.Restart, "the data directory", dir.prove)
}

func (a *assembly) grpcOptions(answers *budget.Budget) []grpc.ServerOption {
	opts := []grpc.ServerOption{
		grpc.Creds(answers.Credentials(a.counted.Credentials(listen.Credentials()))),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: a.opts.GRPCKeepAliveMinTime}),
	}
	if a.opts.GRPCKeepAliveInterval > 0 && a.opts.GRPCKeepAliveTimeout > 0 {
		opts = append(opts, grpc.KeepaliveParams(keepalive.ServerParameters{
			Time: a.opts.GRPCKeepAliveInterval, Timeout: a.opts.GRPCKeepAliveTimeout,
		}))
	}
	return opts
}

// minLeaseTTL returns the shortest lease TTL, as in etcd: 1.5 election timeouts, rounded up to whole seconds.
func minLeaseTTL(opts config.Options) int64 {
	ticks := opts.ElectionTimeout / opts.HeartbeatInterval
	ms := (3 * ticks) / 2 * opts.HeartbeatInterval
	return int64((ms + 999) / 1000)
}

// openStore loads the store with its features, and makes its front.
func (a *assembly) openStore(ctx context.Context, o store.Options) (err error) {
	if err := defragAtStart(ctx, a.log, a.opts.BootstrapDefragThreshold, a.logger); err != nil {
		return err
	}
	a.attachFeatures(&o)
	if a.store, err = store.Open(ctx, o); err != nil {
		return err
	}
	a.front = &front{
		store:          a.store,
		metrics:        a.metrics,
		server:         serverOptionsOf(&a.opts, a.host),
		web:            a.webOptions(o.Shared.Answers),
		enableGateway:  a.opts.EnableGRPCGateway,
		openToBrowsers: protectionOf(a.opts.ClientTLS, a.opts.ListenClientURLs) <= thisMachine,
		guardedMetrics: protectionOf(a.opts.ClientTLS, a.opts.ListenMetricsURLs) >= protectionOf(a.opts.ClientTLS, a.opts.ListenClientURLs),
		limits:         o.Limits,
		bugReport:      a.bugReport(&o),
	}
	return nil
}

func (a *assembly) webOptions(answers *budget.Budget) httpapi.Options {
	o := httpapi.Options{
		Health: a.store, Versions: store.Versions{}, Metrics: a.metrics, Answers: answers,
		CORS: a.opts.CORS, HostWhitelist: a.opts.HostWhitelist,
		Pprof:                 a.opts.Pprof(),
		RejectCertificateName: func() bool { return a.opts.ClientTLS.ClientCertAuth && a.store.Data.Index().AuthEnabled() },
		Log:                   a.logger,
		CommandLine:           []string{}, // an embedded server cannot know which of its host's arguments are secrets
	}
	if a.host.OwnsProcess {
		o.CommandLine = config.ShownArguments(os.Args)
	}
	return o
}

func (a *assembly) planForUser(name string) remedy.Plan {
	if a.keeper == nil {
		return nil
	}
	return a.keeper.PlanForUser(name)
}

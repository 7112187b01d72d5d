package process

import (
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"

	"github.com/keelson-io/keelson/compact"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/token"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/metrics"
)

// storeOptions translates the flags for the store.
func (p *Process) storeOptions(tokens token.Provider) (store.Options, error) {
	f := &p.opts
	auto, err := f.AutoCompaction()
	if err != nil {
		return store.Options{}, err
	}
	shared := p.sharing()
	p.answers = shared.Answers
	o := store.Options{
		Log: p.log, Group: p.group, Logger: p.logger, Conditions: p.conditions, Shared: shared, Past: p.past != nil, Hosted: p.hosting != nil,
		Limits: store.Limits{
			Timeout: f.RequestTimeout(), MinLeaseTTL: minLeaseTTL(*f), QuotaBytes: f.QuotaBackendBytes,
			MaxTxnOps: int(f.MaxTxnOps), MaxRequestBytes: int(f.MaxRequestBytes), MaxConcurrentStreams: f.MaxConcurrentStreams,
			MaxLearners: f.MaxLearners, StrictReconfigCheck: f.StrictReconfigCheck,
			CannotGrow: f.InMemory() || len(f.ListenPeerURLs) == 0 && p.hasFiles(),
		},
		History: store.History{
			Mode: compact.Mode(f.AutoCompactionMode), Period: auto.Period, Revisions: auto.Revisions,
			MinRevisions: p.host.MinRevisions, Retention: f.HistoryRetention, CertificateInPuts: f.HistoryCertificateNames,
		},
		Auth: store.Auth{Tokens: tokens, BcryptCost: int(f.BcryptCost), ClientCertAuth: f.ClientTLS.ClientCertAuth},
		Reporting: store.Reporting{
			Counted: p.counted, Registry: p.metrics, Guest: !p.host.OwnsProcess, Version: p.host.Version,
			SlowRequest: f.WarningUnaryRequestDuration, SlowApply: f.WarningApplyDuration, NamePrefixes: f.MetricsNamePrefixes,
		},
		ProgressInterval: f.WatchProgressNotifyInterval,
		SnapshotDir:      p.snapshotDir,
		Dormant:          p.tenant.Dormant,
		Tracer:           p.tracer,
		GRPC:             p.grpcOptions(),
	}
	if o.Continuous, err = p.continuousOptions(); err != nil {
		return store.Options{}, err
	}
	if !f.InMemory() {
		o.PatrolInterval = f.PatrolInterval
	}
	for _, feature := range f.FeatureGates.Features() {
		o.Reporting.Features = append(o.Reporting.Features, metrics.Feature(feature))
	}
	return o, nil
}

func (p *Process) grpcOptions() []grpc.ServerOption {
	opts := []grpc.ServerOption{
		grpc.Creds(p.answers.Credentials(p.counted.Credentials(listen.Credentials()))),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: p.opts.GRPCKeepAliveMinTime}),
	}
	if p.hosting != nil {
		opts = append(opts, grpc.ReadBufferSize(hostedReadBuffer))
	}
	if p.tenant.Intercept != nil {
		opts = append(opts, grpc.ChainUnaryInterceptor(p.tenant.Intercept...))
	}
	if p.opts.GRPCKeepAliveInterval > 0 && p.opts.GRPCKeepAliveTimeout > 0 {
		opts = append(opts, grpc.KeepaliveParams(keepalive.ServerParameters{
			Time: p.opts.GRPCKeepAliveInterval, Timeout: p.opts.GRPCKeepAliveTimeout,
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

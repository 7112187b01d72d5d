package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"filippo.io/age"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/backup/backups"
	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/trust"
	"github.com/keelson-io/keelson/internal/status/selfcheck"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/server/token"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// setup is what a server has before it looks at its data. The phases of a start are its methods. It owns whatever they open.
type setup struct {
	opts    config.Options
	env     Environment
	tenant  *Tenant // nil outside a host
	logger  *slog.Logger
	metrics *prometheus.Registry
	counted *metrics.Metrics
	// conditions are those of the start and of the store.
	conditions   *condition.List
	binding      *condition.Part // see reportBind
	installation selfmanage.Installation
	// remedies make the plans for the conditions that need a restore.
	remedies restore.Remedies
	// keeper keeps the certificates of --pki-dir. It is nil without that flag.
	keeper *pki.Keeper
	// loaded has the store as soon as it has been loaded. It is for the parts that are older than the store, such as the tokens.
	loaded atomic.Pointer[store.Store]
	// closers close what the start has opened, in the order of opening.
	closers []func() error
}

func newSetup(opts config.Options, env Environment) *setup {
	s := &setup{
		opts: opts, env: env, logger: env.Logger, conditions: condition.NewListOn(opts.Machine, env.Logger),
		metrics: prometheus.NewRegistry(),
		counted: metrics.New(metrics.Options{SlowApply: opts.WarningApplyDuration, Extensive: opts.Metrics == config.MetricsExtensive}),
	}
	site := selfcheck.SiteOf(&opts, env.OwnsProcess)
	site.Spellings = env.Spellings
	s.conditions.Locate(site)
	s.binding = s.conditions.NewPart()
	s.installation = selfcheck.InstallationOf(site, opts.PKIDir)
	if env.ShareConditions != nil {
		env.ShareConditions(s.conditions)
	}
	s.remedies = restore.Remedies{Flags: &s.opts, Server: true, Installed: site.Alike, Dir: s.installation.Dir, Members: s.members}
	return s
}

// members returns the members that the loaded store records.
func (s *setup) members() []*mvcc.Member {
	if loaded := s.loaded.Load(); loaded != nil {
		return loaded.Data.Index().Members()
	}
	return nil
}

// prepared has the parts of a server that need no data.
type prepared struct {
	tokens       token.Provider
	rootPassword string
	tracer       store.Tracer // nil without tracing
	backups      *backups.Set
	restorer     *backups.Restorer // set by readForServer, if there is a destination for backups
	keys         []age.Identity    // set by readForHost
}

// A reader checks the flags of one kind of server, and reads the files that they name. It must change nothing, and open no connection,
// because the proof of the next start calls it too.
type reader func(*setup) (prepared, error)

// prepare comes before the server looks at its data. That can mean a wait without a limit, and a wrong flag must be refused at once.
func (s *setup) prepare(read reader) (p prepared, err error) {
	setRaftDefaults(&s.opts, s.logger)
	if p, err = read(s); err == nil {
		p.tracer, err = s.openTracer()
	}
	return p, err
}

// readForStore is the reader for what each store needs, also one of a host.
func (s *setup) readForStore() (p prepared, err error) {
	tokens := token.Options{Logger: s.logger, Clock: func() (time.Time, error) { return s.loaded.Load().Now() }}
	if s.tenant != nil {
		tokens.Store = s.tenant.ID
	}
	if p.tokens, err = tokensOf(&s.opts, tokens); err != nil {
		return p, err
	}
	if p.rootPassword, err = readRootPassword(s.opts.InitialRootPasswordFile); err != nil {
		return p, err
	}
	p.backups, err = backups.New(&s.opts, &s.remedies)
	return p, err
}

// readForServer is the reader of keelson serve, keelson kine and package embed.
func (s *setup) readForServer() (p prepared, err error) {
	if err := cmp.Or(refuseOthers(s.opts), refuseUnprotected(&s.opts)); err != nil {
		return p, err
	}
	if p, err = s.readForStore(); err != nil {
		return p, err
	}
	if err := checkHealingKey(&s.opts); err != nil {
		return p, err
	}
	if _, err := witnessOf(&s.opts); err != nil {
		return p, fmt.Errorf("--witness: %w", err)
	}
	p.restorer, err = backups.NewRestorer(s.restoreTarget(), &s.remedies)
	return p, err
}

// readForHost is the reader of keelson host.
func (s *setup) readForHost() (p prepared, err error) {
	if p, err = s.readForStore(); err != nil {
		return p, err
	}
	if p.keys, err = agekeys.Identities(s.opts.BackupIdentityFile); p.keys == nil {
		return p, err
	}
	return p, agekeys.CheckPair(p.keys, s.opts.BackupRecipients)
}

// network returns the server's access to its sockets.
func (s *setup) network() front.Network {
	n := front.Network{Flags: &s.opts, Logger: s.logger, StopTimeout: s.env.StopTimeout, Tried: s.reportBind}
	if s.keeper != nil {
		n.ClientGate, n.PeerGate, n.PeerName = s.keeper.ClientGate(), s.keeper.PeerGate(), trust.MemberName
	}
	return n
}

// newFront returns a front without sockets, and with the evidence about the storage.
func (s *setup) newFront(of *store.Store) *front.Front {
	f := &front.Front{Network: s.network(), Store: of, Registry: s.metrics, OwnsProcess: s.env.OwnsProcess}
	selfcheck.AddStorage(&f.Evidence, of.Options().Log, &s.remedies)
	return f
}

// bind opens the sockets for clients, and returns the front that serves a store on them.
func (s *setup) bind(ctx context.Context, of *store.Store, peers front.PeerTLS, waiting *front.Waiting) (*front.Front, error) {
	endpoints, err := s.network().Bind(ctx, waiting)
	s.atClose(endpoints.Close)
	if err == nil && s.env.SocketMode != 0 {
		err = endpoints.Chmod(s.env.SocketMode)
	}
	if err != nil {
		return nil, err
	}
	if s.env.AdvertiseBound {
		s.opts.AdvertiseClientURLs = endpoints.GRPCURLs()
	}
	f := s.newFront(of)
	f.Endpoints, f.Waiting = endpoints, waiting
	selfcheck.Server{Front: f, PeerTLS: peers, Keeper: s.keeper, AdvertiseBound: s.env.AdvertiseBound}.AddConnections(&f.Evidence)
	return f, nil
}

// serve runs a store behind its front. A server that owns its process manages the memory meanwhile.
func (s *setup) serve(ctx context.Context, f *front.Front) error {
	if s.env.OwnsProcess {
		running, stop := context.WithCancel(context.WithoutCancel(ctx))
		var tuning sync.WaitGroup
		defer tuning.Wait()
		defer stop()
		tuning.Go(func() { machine.ManageMemory(running) })
	}
	return f.Run(ctx)
}

// ClientURLs returns the URLs that the server advertises to clients.
func (s *setup) ClientURLs() []string { return s.opts.AdvertiseClientURLs.Strings() }

// Conditions returns the states of this server that need an operator.
func (s *setup) Conditions() *condition.List { return s.conditions }

// Metrics returns the server's metrics. They are complete when the server is ready.
func (s *setup) Metrics() prometheus.Collector { return s.metrics }

// atClose makes Close call fn.
func (s *setup) atClose(fn func() error) { s.closers = append(s.closers, fn) }

// infallible adapts a function for atClose.
func infallible(fn func()) func() error {
	return func() error {
		fn()
		return nil
	}
}

// Close closes the sockets, the store and the log. Run must have returned. A second call does nothing.
func (s *setup) Close() (err error) {
	for _, fn := range slices.Backward(s.closers) {
		err = errors.Join(err, fn())
	}
	s.closers = nil
	return err
}

package process

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"os"
	"strings"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/host/fair"
	"github.com/keelson-io/keelson/internal/node/datadir"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/server/listen"
)

// ErrIdle is a cause for the end of the context of HostedStore.Run. It says that the store is unloaded because it has no clients.
// Its leases then run on.
var ErrIdle = store.ErrIdle

// Tenant is what one store of a host has of its own.
type Tenant struct {
	// Name is for the log. ID and Location are those of the catalog.
	Name, ID, Location string
	// Quota replaces --quota-backend-bytes, unless it is 0.
	Quota int64
	// Seen is what the host has served from this location earlier. Optional.
	Seen loss.Seen
	// New allows Open to create the data.
	New bool
	// Dormant is store.Options.Dormant.
	Dormant bool
	// Logger replaces the host's logger. Optional.
	Logger *slog.Logger
	// Intercept wraps each unary call. Optional.
	Intercept []grpc.UnaryServerInterceptor
}

// hostedReadBuffer replaces gRPC's 32 KiB for each connection. A host has thousands of idle ones, and TLS has a buffer of its own.
const hostedReadBuffer = 2 << 10

// HostedStore is one loaded store of a host. It has no sockets, and gets its connections from the host.
type HostedStore struct {
	*assembly
	hosting *Hosting
	tenant  Tenant
	share   *fair.Share
}

// Open loads a store. Call Run to serve it, and give it connections through Clients. The caller must call Close.
func (h *Hosting) Open(ctx context.Context, t Tenant) (*HostedStore, error) {
	o := h.Flags(t)
	o.ListenPeerURLs = nil
	o.ClientTLS.ClientCertAuth = true
	if hasFiles(&o) && !t.New {
		if _, err := os.Stat(datadir.Database.In(o.DataDir)); err != nil {
			return nil, fmt.Errorf("the store's data is missing: %w", err)
		}
	}
	host := h.host
	host.OwnsProcess = false
	host.Logger = cmp.Or(t.Logger, host.Logger).With("store", t.Name)
	host.Database.MustExist = !t.New

	s := &HostedStore{assembly: newAssembly(o, host), hosting: h, tenant: t, share: h.Governor.NewShare(h.Room)}
	s.hosted, s.remedies.Hosted = true, t.Name
	s.remedies.HostFlags = []string{AdminFlag(h.opts)}
	s.conditions = condition.NewList(slog.New(slog.DiscardHandler)) // the host logs them, with its own remedies
	if err := contain.Call(ctx, func() error { return s.prepare(ctx) }); err != nil {
		return nil, errors.Join(err, s.Close())
	}
	return s, nil
}

func (s *HostedStore) prepare(ctx context.Context) error {
	if err := s.configure(s.tenant.ID); err != nil {
		return err
	}
	if err := newStarter(s.assembly, new(waitReporter), s.memberOptions).openLog(ctx, s.equalOptions()); err != nil {
		return err
	}
	o, err := s.hostedOptions()
	if err != nil {
		return err
	}
	if err := s.openStore(ctx, o); err != nil {
		return err
	}
	s.front.endpoints = endpoints{{name: clientEndpoint, grpc: true, http: true}}
	s.front.server.Share = s.share
	s.front.wrapPages = s.guardPages
	return nil
}

func (s *HostedStore) memberOptions() (cluster.Options, error) {
	o, err := s.clusterOptions()
	o.Small = true
	return o, err
}

func (s *HostedStore) equalOptions() equals.Options {
	return equals.Options{
		Seen: s.tenant.Seen,
		Self: func() equals.Self { return s.self(s.hosting.clients) },
	}
}

// hostedOptions returns the options of the store, with what it shares with others.
func (s *HostedStore) hostedOptions() (store.Options, error) {
	shared := s.hosting.shared
	shared.Answers = shared.Answers.Part(s.logger)
	shared.Share = s.share
	o, err := s.storeOptions(&shared)
	if err != nil {
		return o, err
	}
	o.Hosted = true
	s.features.healing.Slots = s.hosting.healing
	o.Dirs = nil // the disk is the host's concern
	o.Dormant = s.tenant.Dormant
	o.GRPC = append(o.GRPC, grpc.ReadBufferSize(hostedReadBuffer), grpc.ChainUnaryInterceptor(s.tenant.Intercept...))
	s.features.backups.HostedAs = s.tenant.BackupStore()
	return o, nil
}

// Run serves until ctx ends or serving fails.
func (s *HostedStore) Run(ctx context.Context) error { return s.front.run(ctx) }

// Clients returns the server that takes the store's connections. It is set once the store is ready.
func (s *HostedStore) Clients() *listen.Server { return s.front.clients }

// Share returns the store's part of the processor and the memory.
func (s *HostedStore) Share() *fair.Share { return s.share }

// guardPages hides the pages that describe the whole process. Like a call, a request is refused while the store's share is full.
func (s *HostedStore) guardPages(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		switch {
		case strings.HasPrefix(r.URL.Path, "/debug/"):
			http.NotFound(w, r)
		case s.share.Full():
			http.Error(w, "keelson: this store has too many open requests on this host", http.StatusTooManyRequests)
		default:
			next.ServeHTTP(w, r)
		}
	})
}

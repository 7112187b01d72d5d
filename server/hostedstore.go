package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/server/budget"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/store"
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

	healing chan struct{} // Hosting.healing
}

// HostedStore is one loaded store of a host. It has no sockets, and gets its connections from the host.
type HostedStore struct {
	*setup
	loadedStore
	front *front.Front
	share *budget.Share
}

// Open loads a store. Call Run to serve it, and give it connections through Clients. The caller must call Close.
func (h *Hosting) Open(ctx context.Context, t Tenant) (*HostedStore, error) {
	o := h.Flags(t)
	o.ListenPeerURLs = nil
	o.ClientTLS.ClientCertAuth = true
	if o.HasFiles() && !t.New {
		if _, err := os.Stat(datadir.Database.In(o.DataDir)); err != nil {
			return nil, fmt.Errorf("the store's data is missing: %w", err)
		}
	}
	env := h.env
	env.OwnsProcess = false
	env.Logger = cmp.Or(t.Logger, env.Logger).With("store", t.Name)
	env.Database.MustExist = !t.New

	t.healing = h.healing
	s := &HostedStore{setup: newSetup(o, env), share: h.Governor.NewShare(h.Room)}
	s.tenant, s.remedies.Hosted = &t, t.Name
	s.remedies.HostFlags = []string{AdminFlag(h.opts)}
	s.conditions = condition.NewList(slog.New(slog.DiscardHandler)) // the host logs them, with its own remedies
	if err := contain.Call(ctx, func() error { return s.open(ctx, h) }); err != nil {
		return nil, errors.Join(err, s.Close())
	}
	return s, nil
}

// open is like Process.open. The host has checked the flags, and has the sockets.
func (s *HostedStore) open(ctx context.Context, h *Hosting) error {
	parts, err := s.prepare((*setup).readForStore)
	if err != nil {
		return err
	}
	starter := newStarter(s.setup, new(front.Waiting))
	log, err := starter.openLog(ctx, equals.Options{Seen: s.tenant.Seen, Self: func() equals.Self { return s.self(h.clients) }})
	if err != nil {
		return err
	}
	shared := h.shared
	shared.Answers = shared.Answers.Part(s.logger)
	shared.Share = s.share
	o := s.storeOptions(parts, log, shared)
	o.Cache = h.cache
	o.Dormant = s.tenant.Dormant
	o.GRPC = append(o.GRPC, grpc.ChainUnaryInterceptor(s.tenant.Intercept...))
	if s.loadedStore, err = s.loadStore(ctx, parts, o); err != nil {
		return err
	}
	s.front = s.newFront(s.store)
	return starter.startStore(ctx, s.loadedStore)
}

// Run serves until ctx ends or serving fails.
func (s *HostedStore) Run(ctx context.Context) error { return s.front.Run(ctx) }

// Clients returns the server that takes the store's connections. It is set once the store is ready.
func (s *HostedStore) Clients() *listen.Server { return s.front.Clients() }

// Share returns the store's part of the processor and the memory.
func (s *HostedStore) Share() *budget.Share { return s.share }

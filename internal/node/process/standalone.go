package process

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"

	"github.com/keelson-io/keelson/internal/backup/restore"
	"github.com/keelson-io/keelson/internal/cluster/equals"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/server/config"
)

// standalone is an assembly with sockets of its own. It is what Process and Past have in common.
type standalone struct {
	*assembly
	endpoints endpoints
	waiting   *waitReporter
}

func newStandalone(opts config.Options, host Host) *standalone {
	return &standalone{assembly: newAssembly(opts, host), waiting: waitReporterOf(&opts, host)}
}

// unshared returns the resources of a store that is the only one in its server.
func (s *standalone) unshared() *store.Shared {
	return &store.Shared{Answers: s.host.newBudget(s.opts.AnswerBudgetBytes)}
}

func (s *standalone) equalOptions() equals.Options {
	return equals.Options{LossPlan: s.lossPlan(), Self: func() equals.Self { return s.self(s.endpoints) }}
}

// lossPlan returns the plan for writes_lost on Postgres.
func (s *standalone) lossPlan() remedy.Plan {
	plan := remedy.If("the former primary still has the writes", remedy.Redirect("the database's address", "the former primary"))
	if s.opts.BackupContinuous != 0 {
		plan = plan.OrIf("the backup has them", s.remedies.Newest()...).Losing("the writes that the backup lacks")
	}
	accept := remedy.Run("continue without them", slices.Concat([]string{"keelson", "datastore", "accept"}, restore.DataFlags(&s.opts))...)
	return plan.OrIf("no copy has them", accept).Losing("the writes that the database lacks")
}

// bind opens the sockets, and gives them to the store's front.
func (s *standalone) bind(ctx context.Context) error {
	if err := s.endpoints.bind(ctx, s.socketSettings(), s.waiting.probes); err != nil {
		return err
	}
	if s.host.SocketMode != 0 {
		if err := s.endpoints.chmod(s.host.SocketMode); err != nil {
			return err
		}
	}
	if s.host.AdvertiseBound {
		s.opts.AdvertiseClientURLs = s.endpoints.grpcURLs()
	}
	s.front.endpoints = s.endpoints
	s.front.mayWait = s.waiting.begun
	s.front.onReady = s.announceReady
	return nil
}

func (s *standalone) announceReady() {
	s.logger.Info("ready to serve client requests", "addresses", s.opts.ListenClientURLs.Strings())
	for _, u := range slices.Concat(s.opts.ListenClientURLs, s.opts.ListenClientHTTPURLs) {
		how := "insecurely; this is strongly discouraged!"
		if secure(u) {
			how = "securely"
		}
		s.logger.Info("serving client traffic "+how, "address", u.Host+u.Path)
	}
	s.waiting.ready(s.logger)
}

// Run serves until ctx ends, this member is removed from its cluster, or serving fails. In the first two cases it stops gracefully.
// With --peers or on Postgres, pass the result to Process.Next.
func (s *standalone) Run(ctx context.Context) error {
	if s.host.OwnsProcess {
		running, stop := context.WithCancel(context.WithoutCancel(ctx))
		var tuning sync.WaitGroup
		defer tuning.Wait()
		defer stop()
		tuning.Go(func() { manageMemory(running) })
	}
	return s.front.run(ctx)
}

// Sockets returns the addresses that the endpoints have bound. Those for gRPC come first.
func (s *standalone) Sockets() []net.Addr { return s.endpoints.addresses() }

// Close closes the sockets and the log. Run must have returned. A second call does nothing.
func (s *standalone) Close() error {
	if s.closed {
		return nil
	}
	s.waiting.close()
	err := s.endpoints.close()
	return errors.Join(err, s.assembly.Close())
}

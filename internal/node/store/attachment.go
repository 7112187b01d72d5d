package store

import (
	"context"
	"fmt"
	"slices"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/sqllog"
)

// An Attachment is a feature that the process adds to a store. The package's comment has the order of the calls.
// All fields are optional.
type Attachment struct {
	// Open gives the feature its store. The log is loaded, but nothing runs yet, so Open must not write. An error fails store.Open.
	Open func(*Store) error
	// Begin is called once, when the store can be written, and before any client is served. An error fails Store.Run.
	Begin Task
	// Observe hears of each update, after the watchers and the lessor.
	Observe sqllog.Observer
	// Run is the feature's work, and Span says when it runs.
	Run  Task
	Span Span
	// Offer is called once, before the first client is served. The store has its IDs by then.
	Offer func() Offer
	// AtLeader has the feature's answers to Store.AtLeader, by method. Any member may become the leader, so all must have them.
	AtLeader map[string]LeadersPart
	// Defragment is called after a client has had the log defragmented. It erases deleted values from the feature's files.
	Defragment Task
	// Close is called unless Open has failed, or was never reached. Run has returned by then.
	Close func()
}

// A Span is the part of a store's life in which an attachment runs.
type Span int

const (
	// WithEngine begins when the store has its IDs. The group may still give the start up, or wait for other servers.
	WithEngine Span = iota
	// AfterLaunch begins when the group has launched. Like WithEngine, it ends as soon as the store begins to stop.
	AfterLaunch
	// WithFront is the span of the front's tasks. It begins after Offer.
	WithFront
	// PastLastWrite begins like AfterLaunch. It ends when the store has made and synced its last write. The store can be read and
	// written until the task has returned, unless the log or the commit loop has failed.
	PastLastWrite
)

// An Offer is what a feature shows to clients and operators. All fields are optional.
type Offer struct {
	// Register adds the feature's gRPC services.
	Register func(*grpc.Server)
	Metrics  prometheus.Collector
	// Checks look for the conditions that the store cannot see itself. Proofs have the evidence that it cannot gather itself.
	Checks []condition.Check
	Proofs []Prover
}

// Attach adds an attachment.
func (o *Options) Attach(a Attachment) { o.Attachments = append(o.Attachments, a) }

func (s *Store) openAttachments() error {
	for _, a := range s.opts.Attachments {
		if a.Open != nil {
			if err := a.Open(s); err != nil {
				return err
			}
		}
		s.attached = append(s.attached, a)
	}
	return nil
}

func (s *Store) beginAttachments(ctx context.Context) error {
	for _, a := range s.attached {
		if a.Begin != nil {
			if err := a.Begin(ctx); err != nil {
				return err
			}
		}
	}
	return nil
}

// startAttachments passes the tasks of a span to spawn.
func (s *Store) startAttachments(span Span, spawn func(Task)) {
	for _, a := range s.attached {
		if a.Run != nil && a.Span == span {
			spawn(a.Run)
		}
	}
}

// takeOffers registers the services and metrics of all attachments, and returns their checks and proofs.
func (s *Store) takeOffers(g *grpc.Server) (checks []condition.Check, proofs []Prover, _ error) {
	for _, a := range s.attached {
		if a.Offer == nil {
			continue
		}
		offer := a.Offer()
		if offer.Register != nil {
			offer.Register(g)
		}
		if offer.Metrics != nil {
			if err := s.opts.Reporting.Registry.Register(offer.Metrics); err != nil {
				return nil, nil, fmt.Errorf("register metrics: %w", err)
			}
		}
		checks = append(checks, offer.Checks...)
		proofs = append(proofs, offer.Proofs...)
	}
	return checks, proofs, nil
}

func (s *Store) closeAttachments() {
	for _, a := range slices.Backward(s.attached) {
		if a.Close != nil {
			a.Close()
		}
	}
}

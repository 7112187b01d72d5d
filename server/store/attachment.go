package store

import (
	"context"
	"fmt"
	"slices"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/etcdv3"
	"github.com/keelson-io/keelson/server/usage"
	"github.com/keelson-io/keelson/sqllog"
)

// An Attachment is a feature that the process adds to a store. The package's comment has the order of the calls.
// All fields are optional.
type Attachment struct {
	// Open gives the feature its store. The log is loaded, but nothing runs yet, so Open must not write. An error fails Load.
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
	// Relay may answer the clients in the store's place, and Hold holds the scrubber back. At most one attachment may have each.
	Relay Relay
	Hold  Hold
	// Close is called unless Open has failed, or was never reached. Run has returned by then.
	Close func()
}

// A Relay passes the calls of clients to another store, while this one is a copy of it. A store needs one if any server of its group
// may copy another store.
type Relay interface {
	etcdv3.Relay
	// Serves returns why the calls cannot be passed on, or nil. The health checks fail meanwhile.
	Serves() error
	// Copies reports whether the store takes its revisions from another one, and so must not raise them itself.
	Copies() bool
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
	// Overview adds the feature's part to what "keelson status" gets.
	Overview func(*usage.Options)
}

// Check adds a check to the offer.
func (o *Offer) Check(c condition.Check) { o.Checks = append(o.Checks, c) }

// Prove adds a proof to the offer.
func (o *Offer) Prove(promise condition.Promise, subject string, proof condition.Proof) {
	o.Proofs = append(o.Proofs, Prover{Promise: promise, Subject: subject, Run: proof})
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

// offers is the sum of all offers.
type offers struct {
	checks   []condition.Check
	proofs   []Prover
	overview usage.Options
}

// takeOffers registers the services and metrics of all attachments and of the front, and returns the rest of their offers.
func (s *Store) takeOffers(g *grpc.Server, front Front) (offers, error) {
	all := offers{overview: s.usageOptions()}
	for _, a := range append(slices.Clip(s.attached), Attachment{Offer: front.Offer}) {
		if a.Offer == nil {
			continue
		}
		offer := a.Offer()
		if offer.Register != nil {
			offer.Register(g)
		}
		if offer.Metrics != nil {
			if err := s.opts.Reporting.Registry.Register(offer.Metrics); err != nil {
				return offers{}, fmt.Errorf("register metrics: %w", err)
			}
		}
		if offer.Overview != nil {
			offer.Overview(&all.overview)
		}
		all.checks = append(all.checks, offer.Checks...)
		all.proofs = append(all.proofs, offer.Proofs...)
	}
	return all, nil
}

func (s *Store) closeAttachments() {
	for _, a := range slices.Backward(s.attached) {
		if a.Close != nil {
			a.Close()
		}
	}
}

package heal

import (
	"context"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/store"
)

// This file attaches a healer to the store of a running server.
//
// The healer runs with the engine. So it already heals values while the group waits for other servers.

// Attached is the healer of one store.
type Attached struct {
	healer *Healer // set when the store opens
}

// Attach adds a healer to the store that is opened with the given options.
func Attach(to *store.Options, o Options) *Attached {
	h := new(Attached)
	to.Attach(store.Attachment{
		Open: func(s *store.Store) error {
			h.healer = New(Server{
				Store: s.Data, Conditions: s.Options().Conditions, Logger: s.Options().Logger, Machine: s.Options().Machine, MembersAway: s.MembersAway,
			}, o)
			return nil
		},
		Run:  func(ctx context.Context) error { return h.healer.Run(ctx) },
		Span: store.WithEngine,
		Offer: func() store.Offer {
			return store.Offer{
				Register: h.healer.Register, Checks: []condition.Check{h.healer.Check, h.healer.CheckReplaced},
				Proofs: []store.Prover{{Promise: condition.Restart, Subject: "the rows", Run: h.healer.Prove}},
			}
		},
	})
	return h
}

// Busy reports whether the open store is still looking for its damage, or for an intact copy.
func (h *Attached) Busy() bool { return h.healer.Busy() }

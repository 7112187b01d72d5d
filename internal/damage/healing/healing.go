// Package healing attaches a healer to a store. Package heal does the work, and knows no store of a running server.
//
// The healer runs with the engine. So it already mends values while the group waits for other servers.
package healing

import (
	"context"

	"github.com/keelson-io/keelson/internal/damage/heal"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// Healer is the healer of one store.
type Healer struct {
	healer *heal.Healer // set when the store opens
}

// Attach adds a healer to the store that is opened with the given options.
func Attach(to *store.Options, o heal.Options) *Healer {
	h := new(Healer)
	to.Attach(store.Attachment{
		Open: func(s *store.Store) error {
			h.healer = heal.New(heal.Server{
				Store: s.Data, Conditions: s.Options().Conditions, Logger: s.Options().Logger, Rebuild: rebuildRemedy(s), MembersAway: s.MembersAway,
			}, o)
			return nil
		},
		Run:  func(ctx context.Context) error { return h.healer.Run(ctx) },
		Span: store.WithEngine,
		Offer: func() store.Offer {
			return store.Offer{Register: h.healer.Register, Checks: []condition.Check{h.healer.Check}}
		},
	})
	return h
}

// rebuildRemedy says what to do about damage outside of values. No running server can mend that.
func rebuildRemedy(s *store.Store) string {
	const first = "Do not restart it yet: first copy what you need with keelson get. "
	_, shared := s.Group.(store.Equals)
	switch {
	case s.Options().Hosted:
		return first + "The host's operator can then bring the store back from its backup, with keelson store restore"
	case shared:
		return first + "Then recover the database with its own tools, or make a new store from a backup with keelson restore"
	}
	return first + "Then stop the server, and run keelson repair with its --data-dir, and a backup as --from. In a cluster, start all other members first"
}

// Busy reports whether the open store is still looking for its damage, or for a sound copy.
func (h *Healer) Busy() bool { return h.healer.Busy() }

package store

import (
	"context"

	"github.com/keelson-io/keelson/internal/past/heal"
)

func (s *Store) newHealer() *heal.Healer {
	return heal.New(heal.Server{
		Store: s.Data, Conditions: s.opts.Conditions, Logger: s.logger, Rebuild: s.rebuildRemedy(),
		MembersAway: func() bool { return len(s.checkMembers(context.Background())) > 0 },
	}, s.opts.Healing)
}

// rebuildRemedy says what to do about damage outside of values. No running server can mend that.
func (s *Store) rebuildRemedy() string {
	const first = "Do not restart it yet: first copy what you need with keelson get. "
	switch {
	case s.opts.Hosted:
		return first + "The host's operator can then bring the store back from its backup, with keelson store restore"
	case s.raft == nil:
		return first + "Then recover the database with its own tools, or make a new store from a backup with keelson restore"
	}
	return first + "Then stop the server, and run keelson repair with its --data-dir, and a backup as --from. In a cluster, start all other members first"
}

// Healing reports whether the store is still looking for its damage, or for a sound copy.
func (s *Store) Healing() bool { return s.healer.Busy() }

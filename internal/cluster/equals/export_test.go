package equals

import (
	"context"

	"github.com/keelson-io/keelson/sqllog/roster"
)

// Roster opens the list of servers to the tests that run whole servers.
func (e *Group) Roster() *roster.Roster { return e.roster }

// Scrub has the keeper scrub.
func (e *Group) Scrub(ctx context.Context) error { return e.reclaimer.scrub(ctx) }

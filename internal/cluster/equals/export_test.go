package equals

import (
	"context"
)

// Roster opens the list of servers to the tests that run whole servers.
func (e *Group) Roster() *Roster { return e.roster }

// Scrub has the keeper scrub.
func (e *Group) Scrub(ctx context.Context) error { return e.reclaimer.scrub(ctx) }

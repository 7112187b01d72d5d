package equals

import "github.com/keelson-io/keelson/sqllog/roster"

// Roster opens the list of servers to the tests that run whole servers.
func (e *Group) Roster() *roster.Roster { return e.roster }

package datastore

import (
	"context"
	"log/slog"

	"github.com/keelson-io/keelson/drivers/postgres"
)

// StartPatience is how long a server that starts waits for its database.
const StartPatience = postgres.StartPatience

// AwaitDatabase calls try, and repeats that for up to StartPatience while the database is unavailable. Any other result ends the wait.
func AwaitDatabase(ctx context.Context, logger *slog.Logger, try func() error) error {
	return postgres.Await(ctx, logger, try)
}

// Unavailable reports whether err says that the database is down, starting, full or out of reach.
func Unavailable(err error) bool { return postgres.Unavailable(err) }

// LockTimedOut reports whether err says that a statement has waited too long for a lock in the database.
func LockTimedOut(err error) bool { return postgres.LockTimedOut(err) }

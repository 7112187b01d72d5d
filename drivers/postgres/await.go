package postgres

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
)

const (
	// StartPatience is how long Await retries. kine retries for as long.
	StartPatience = 5 * time.Minute
	startRetry    = 500 * time.Millisecond
)

// Await is for the start of a server. It calls try, and repeats the call for up to five minutes while the database or its pooler is
// unavailable. Await returns at once on any other result, such as a wrong password.
func Await(ctx context.Context, logger *slog.Logger, try func() error) error {
	var waiting reminder.Reminder
	for start := time.Now(); ; {
		err := try()
		if !Unavailable(err) || ctx.Err() != nil || time.Since(start) >= StartPatience {
			return err
		}
		if waiting.Due(err.Error()) {
			logger.Warn("waiting for the database, which is not available", "at-most", StartPatience, "error", err)
		}
		if wait.Sleep(ctx, startRetry); ctx.Err() != nil {
			return errors.Join(ctx.Err(), err)
		}
	}
}

// Unavailable reports whether err says that the database is down, starting, full or out of reach.
func Unavailable(err error) bool {
	if errors.Is(err, pgclient.ErrLookAlike) { // err may also tell of another address, which is down
		return false
	}
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		// pgbouncer has one code for all errors, so only the text tells a mistake in the URL from an outage.
		for _, mistake := range [...]string{"authentication failed", "unsupported startup parameter", "no such user", "no such database"} {
			if strings.Contains(e.Message, mistake) {
				return false
			}
		}
		return fromPooler(e.Code) || strings.HasPrefix(e.Code, "57P") || e.Code == codeTooManyConnections
	}
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Op == "dial" {
		return true
	}
	return pgconn.Timeout(err) || errors.As(err, new(*net.DNSError)) ||
		errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.EPIPE)
}

// LockTimedOut reports whether err says that a statement has waited too long for a lock.
func LockTimedOut(err error) bool { return code(err) == codeLockNotAvailable }

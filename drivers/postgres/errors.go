package postgres

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
)

// code returns the SQLSTATE of a database error, or "".
func code(err error) string {
	if e, ok := errors.AsType[*pgconn.PgError](err); ok {
		return e.Code
	}
	return ""
}

// SQLSTATE codes that the driver handles specially.
const (
	codeReadOnlyTransaction = "25006"
	codeUniqueViolation     = "23505"
	codeCompletionUnknown   = "40003"
	codeNoStatement         = "26000"
	codeStatementExists     = "42P05"
	codeProtocolViolation   = "08P01"
	codeLockNotAvailable    = "55P03"
	codeUndefinedFunction   = "42883"
	codeNotSupported        = "0A000"
	codeWrongState          = "55000"
	codeInternal            = "XX000"
	codeSystem              = "58000"
	codeDataCorrupted       = "XX001"
	codeIndexCorrupted      = "XX002"
)

// hidesRows reports whether the database has refused a statement because row-level security applies to it.
func hidesRows(err error) bool {
	e, ok := errors.AsType[*pgconn.PgError](err)
	return ok && e.Code == codeInsufficientPrivilege && e.Routine == "check_enable_rls"
}

// fromPooler reports whether a pooler may use this code for its own failures, such as a lost connection to the database. pgbouncer
// uses class 08, the poolers of Supabase and Neon use XX000, and PgCat uses 58000.
func fromPooler(code string) bool {
	return strings.HasPrefix(code, "08") || code == codeInternal || code == codeSystem
}

// isTransient reports whether a retry may succeed soon.
func isTransient(err error) bool {
	switch c := code(err); {
	case c == "":
		return err != nil && !isPermanent(err)
	case fromPooler(c), // includes the connection errors
		strings.HasPrefix(c, "40"),                // serialization failure, deadlock
		c == "53200", c == codeTooManyConnections, // out of memory, too many connections
		c == "55P03", c == "55006", // lock not available, object in use
		strings.HasPrefix(c, "57"), // cancelled, shutting down, starting
		c == "25P03", c == "25P04", // idle-in-transaction timeout, transaction timeout
		c == codeNoStatement, c == codeStatementExists, // a pooler shares the sessions
		c == codeReadOnlyTransaction: // another server may have become the primary
		return true
	}
	return false
}

// errRefused marks a request that the driver itself refuses.
var errRefused = errors.New("refused")

// isPermanent reports whether a retry on a new connection would fail with the same error. That is true for a cancellation, for the
// driver's own errors, and for invalid options.
func isPermanent(err error) bool {
	for _, e := range [...]error{
		context.Canceled, errRefused, errNoRow, errStale, errPassword, pgclient.ErrLookAlike,
		drivers.ErrConflict, drivers.ErrUncertain, drivers.ErrUnresolved, drivers.ErrScrubbed, drivers.ErrDiverged, drivers.ErrEpoch, drivers.ErrNoSpace,
		drivers.ErrReadOnly, drivers.ErrCorrupt, drivers.ErrForeign, drivers.ErrNewer, drivers.ErrClosed,
	} {
		if errors.Is(err, e) {
			return true
		}
	}
	if errors.As(err, new(pgclient.Fault)) && !errors.Is(err, pgconn.ErrReadOnlyConnection) { // see Log.findObstacle
		return true
	}
	var parse *pgconn.ParseConfigError
	return errors.As(err, &parse)
}

// aborted reports whether err proves that the transaction did not commit. Only an error from the database on an intact connection
// proves that. A pooler's error proves nothing: the pooler may have lost its connection after the commit.
//
// Do not use pgconn.SafeToRetry here. It can return true for an error from closing the results of a pgconn.Batch, although the whole
// batch was sent.
func aborted(err error) bool {
	var e *pgconn.PgError
	return errors.As(err, &e) && e.SeverityUnlocalized == "ERROR" && e.Code != codeCompletionUnknown && !fromPooler(e.Code)
}

// classify wraps err with the matching error of package drivers and, if possible, advice for the operator.
func classify(err error) error {
	if err == nil {
		return nil
	}
	switch c := code(err); {
	case errors.Is(err, pgconn.ErrReadOnlyConnection), c == codeReadOnlyTransaction:
		return fmt.Errorf("%w: the database server is a standby, or default_transaction_read_only is on: name a writable primary, "+
			"or several hosts with target_session_attrs=read-write. "+
			"A pooler must send reads to the primary too, so turn off its load balancing (load_balance_mode in Pgpool-II): %w", drivers.ErrReadOnly, err)
	case c == "53100":
		return fmt.Errorf("%w: free up disk space on the database server: %w", drivers.ErrNoSpace, err)
	case hidesRows(err):
		return fmt.Errorf("%w: row-level security must not apply to the database role: %w", drivers.ErrReadOnly, err)
	case c == codeInsufficientPrivilege:
		return fmt.Errorf("%w: the database role lacks a privilege: %w", drivers.ErrReadOnly, err)
	case c == codeDataCorrupted, c == codeIndexCorrupted:
		return fmt.Errorf("%w: the database reports damaged files; see its log: %w", drivers.ErrCorrupt, err)
	case strings.HasPrefix(c, "28"):
		return fmt.Errorf("the database refuses the user or password: %w", err)
	case c == "3D000":
		return fmt.Errorf("the database does not exist; check its name, or for a new store create it with createdb: %w", err)
	case c == codeTooManyConnections:
		return fmt.Errorf("the database has no free connection: raise its max_connections, or use pgbouncer: %w", err)
	}
	return err
}

const (
	// StartPatience is how long Await retries. kine retries for as long.
	StartPatience = 5 * time.Minute
	startRetry    = 500 * time.Millisecond
)

// Await is for the start of a server. It calls try, and repeats the call for up to five minutes while the database or its pooler is
// unavailable. Await returns at once on any other result, such as a wrong password.
func Await(ctx context.Context, logger *slog.Logger, try func() error) error {
	var waiting logging.Reminder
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

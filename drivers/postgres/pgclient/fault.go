package pgclient

import (
	"context"
	"errors"
	"io"
	"strings"
	"syscall"

	"github.com/jackc/pgx/v5/pgconn"
)

// FaultKind says why a database cannot be used.
type FaultKind int

// These are the faults that need different remedies.
const (
	// Unclassified is for all other errors, such as those of the network.
	Unclassified FaultKind = iota
	Starting               // or stopping
	WrongPassword
	NotAdmitted // by pg_hba.conf
	Forbidden   // by a privilege, a limit, a setting or a trigger that Fault.Statement corrects
	NoSlots     // max_connections
	InRecovery
	ReadOnly // by default_transaction_read_only in the server's configuration
	DiskFull
	NoDatabase
	NoTables
	Locked
	Unconfirmed // commits wait for a synchronous standby
	RowSecurity
)

// Fault is the reason for which a database cannot be used. The driver returns one as an error if it has found the reason by a query.
type Fault struct {
	Kind FaultKind
	// Text is a clause for an operator. For an unclassified error it quotes the database's response, or is "" if there was none.
	Text string
	// Statement is SQL for the administrator, or "".
	Statement string
}

func (f Fault) Error() string { return f.Text }

// FaultOf classifies an error of the database. It reads codes and the names of routines, because Postgres translates its messages.
func FaultOf(err error) Fault {
	if f, ok := errors.AsType[Fault](err); ok {
		return f
	}
	// Among several hosts a standby is normal. Another host that refuses the login may be the primary, and then has the cause.
	f := reportedIn(err)
	if f.Kind == Unclassified && (errors.Is(err, ErrStandby) || errors.Is(err, pgconn.ErrReadOnlyConnection)) {
		return Fault{Kind: InRecovery, Text: "the database server is a standby"}
	}
	return f
}

// reportedIn classifies the error that Postgres has sent, if there is one.
func reportedIn(err error) Fault {
	e, ok := errors.AsType[*pgconn.PgError](err)
	if !ok || e.Code == "57P01" || e.Code == "57P02" { // these end a session when the database stops, so only the next attempt tells more
		return Fault{}
	}
	var role, database string
	login, atLogin := errors.AsType[*pgconn.ConnectError](err)
	if atLogin {
		role, database = Quote(login.Config.User), Quote(login.Config.Database)
		if login.Config.Database == "" {
			database = role
		}
	}
	byRole, byDatabase := atLogin && e.Routine == "InitializeSessionUserId", atLogin && e.Routine == "CheckMyDatabase"
	f := Fault{Text: "Postgres reports: " + e.Message}
	if strings.HasPrefix(e.Code, "08") {
		f.Text = "Postgres or its pooler reports: " + e.Message
	}
	switch {
	case e.Code == "28P01", e.Code == "08P01" && strings.Contains(e.Message, "authentication failed"): // pgbouncer has one code for all
		f.Kind = WrongPassword
	case e.Code == "28000" && byRole:
		f.Kind, f.Statement = Forbidden, "ALTER ROLE "+role+" LOGIN"
	case e.Code == "28000":
		f.Kind = NotAdmitted
	case e.Code == "53300" && byRole:
		f.Kind, f.Statement = Forbidden, "ALTER ROLE "+role+" CONNECTION LIMIT -1"
	case e.Code == "53300" && byDatabase:
		f.Kind, f.Statement = Forbidden, "ALTER DATABASE "+database+" CONNECTION LIMIT -1"
	case e.Code == "53300":
		f.Kind = NoSlots
	case e.Code == "42501" && byDatabase:
		f.Kind, f.Statement = Forbidden, "GRANT CONNECT ON DATABASE "+database+" TO "+role
	case e.Code == "55000" && byDatabase:
		f.Kind, f.Statement = Forbidden, "ALTER DATABASE "+database+" ALLOW_CONNECTIONS true"
	case e.Code == "57014" && atLogin: // this setting outranks those of the role, the database and the server
		f.Kind, f.Statement = Forbidden, "ALTER ROLE "+role+" IN DATABASE "+database+" SET statement_timeout = 0"
	case e.Code == "57P05" && atLogin:
		f.Kind, f.Statement = Forbidden, "ALTER ROLE "+role+" IN DATABASE "+database+" SET idle_session_timeout = 0"
	case e.Code == "57P03":
		f.Kind = Starting
	case e.Code == "53100":
		f.Kind = DiskFull
	case e.Code == "3D000" && atLogin:
		f.Kind, f.Statement = NoDatabase, "CREATE DATABASE "+database+" OWNER "+role
	}
	return f
}

// FailedHandshake quotes the error of a connection that has failed after a response, as over TLS. It returns "" for other errors.
// A proxy whose database is down just closes the connection.
func FailedHandshake(err error) string {
	login, ok := errors.AsType[*pgconn.ConnectError](err)
	for _, silence := range []error{io.EOF, io.ErrUnexpectedEOF, syscall.ECONNRESET, syscall.EPIPE, syscall.ENOENT, context.Canceled} {
		ok = ok && !errors.Is(err, silence)
	}
	if !ok {
		return ""
	}
	return strings.Join(strings.Fields(login.Unwrap().Error()), " ")
}

// SetAside returns the statement that renames a store's schema, so that a restore can use its name. The database chooses the new name,
// which ends in the ID of the transaction. So the name is free whenever the statement runs, and all servers give the same advice.
func SetAside(schema string) string {
	return "DO $$BEGIN EXECUTE format('ALTER SCHEMA " + Quote(schema) + " RENAME TO %I', 'old_" + schema + "_' || txid_current()); END$$"
}

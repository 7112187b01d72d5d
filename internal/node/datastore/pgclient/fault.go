package pgclient

import (
	"errors"
	"strings"

	"github.com/jackc/pgx/v5/pgconn"
)

// FaultKind says why a database cannot be used.
type FaultKind int

// These are the faults that need different remedies.
const (
	// Unclassified is for all other errors, such as those of the network.
	Unclassified FaultKind = iota
	WrongPassword
	NotAdmitted // by pg_hba.conf
	NoLogin     // the role is missing, or may not log in
	Forbidden   // by a privilege, a limit or a setting that Fault.Statement corrects
	NoSlots     // max_connections
	Starting    // or stopping
	InRecovery
	ReadOnly // by default_transaction_read_only in the server's configuration
	DiskFull
	NoDatabase
	NoTables
	Locked
	Unconfirmed // commits wait for a synchronous standby
)

// Fault is the reason for which a database cannot be used. The driver returns one as an error if it has found the reason by a query.
type Fault struct {
	Kind FaultKind
	// Text is a clause for an operator.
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
	if !ok {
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
	switch {
	case e.Code == "28P01", e.Code == "08P01" && strings.Contains(e.Message, "authentication failed"): // pgbouncer has one code for all
		f.Kind = WrongPassword
	case e.Code == "28000" && byRole:
		f.Kind, f.Statement = NoLogin, "ALTER ROLE "+role+" LOGIN"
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
	case e.Code == "57P03":
		f.Kind = Starting
	case e.Code == "53100":
		f.Kind = DiskFull
	case e.Code == "3D000" && atLogin:
		f.Kind, f.Statement = NoDatabase, "CREATE DATABASE "+database+" OWNER "+role
	}
	return f
}

package diagnose

import (
	"cmp"
	"crypto/x509"
	"errors"
	"slices"

	"github.com/keelson-io/keelson/internal/node/datastore/pgclient"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

const databaseServer = "the database server"

// Client describes a server that uses a database. All fields are optional.
type Client struct {
	// PasswordFile is read for each new connection.
	PasswordFile string
	// Restore restores the store's backup into a database without the store's schema.
	Restore []remedy.Step
}

// Database returns why a server cannot use its database, as a clause, and the plan. The cause is "" if err does not show one.
func Database(err error, c Client) (cause string, _ remedy.Plan) {
	f := pgclient.FaultOf(err)
	if plan := c.planFor(f); plan != nil {
		return f.Text, plan
	}
	tell := remedy.Do(remedy.Tell("the administrator of the database").Noting("the logs of the server, and of Postgres or its pooler, have the error"))
	if errors.As(err, new(x509.UnknownAuthorityError)) {
		trust := remedy.Correct("the file that sslrootcert names in the database's URL").On(remedy.AllServers).Noting("It must have the new CA too")
		plan := remedy.If("Postgres has a certificate of a new CA", trust, remedy.Restart().On(remedy.AllServers))
		return cmp.Or(f.Text, pgclient.FailedHandshake(err)), plan.OrIf("that is not so", tell.Steps()...)
	}
	if f.Text != "" { // something has responded, even if another of several hosts is down
		return f.Text, tell
	}
	if cause, plan := connection(remedy.Database, err); plan != nil {
		return cause, plan
	}
	return pgclient.FailedHandshake(err), tell
}

func (c Client) planFor(f pgclient.Fault) remedy.Plan {
	execute := remedy.Execute(f.Statement)
	switch f.Kind {
	case pgclient.WrongPassword:
		const note = "Postgres gives the same answer if the role was dropped, or its VALID UNTIL has passed. Its own log has the reason"
		if c.PasswordFile != "" {
			return remedy.Do(remedy.Correct(c.PasswordFile).Noting(note))
		}
		return remedy.Do(remedy.Correct("the database's password in the server's settings").Noting(note), remedy.Restart())
	case pgclient.NotAdmitted:
		return remedy.Do(remedy.Correct("the role's line in pg_hba.conf").On(databaseServer), remedy.Execute("SELECT pg_reload_conf()"))
	case pgclient.NoLogin:
		return remedy.Do(execute).OrIf("the role was renamed or dropped", remedy.PutBack("the role").On(databaseServer))
	case pgclient.Forbidden:
		return remedy.Do(execute)
	case pgclient.RowSecurity:
		return remedy.Do(execute.Noting("no data is lost, and the server continues without a restart")).
			OrIf("those tables must stay as they are", remedy.Execute("ALTER ROLE "+f.Role+" BYPASSRLS"))
	case pgclient.NoSlots:
		return remedy.If("other clients hold connections that they do not need", remedy.StopOther("those clients").Noting("the view pg_stat_activity lists them")).
			Or(remedy.Do(remedy.Execute("ALTER SYSTEM SET max_connections = NUMBER").Noting("NUMBER must exceed the present limit"),
				remedy.StopOther(remedy.Database), remedy.StartOther(remedy.Database)))
	case pgclient.Starting:
		return remedy.Do(remedy.Wait("the database has started")).OrIf("it is shutting down", remedy.StartOther(remedy.Database))
	case pgclient.InRecovery:
		primary := remedy.Set("datastore", "URL").Noting("URL names the primary, or all hosts with target_session_attrs=read-write")
		return remedy.If("another database server is the primary", primary, remedy.Restart()).
			OrIf("the primary is lost for good", remedy.Execute("SELECT pg_promote()")).Losing("the writes that this standby has not received")
	case pgclient.ReadOnly:
		return remedy.Do(remedy.SetDatabase("default_transaction_read_only", "off").Noting("a hosted database may turn that setting on when its disk is full"))
	case pgclient.DiskFull:
		return remedy.Do(remedy.FreeSpace(remedy.Database).Noting("Postgres needs all of its own files, also those in pg_wal"))
	case pgclient.NoDatabase:
		return c.bringBack("the store's database", execute)
	case pgclient.NoTables:
		if f.Statement == "" {
			return c.bringBack("the store's schema")
		}
		return c.bringBack("the store's tables", execute)
	case pgclient.Locked:
		return remedy.Do(execute.Noting("that rolls back the session's transaction")).
			OrIf("its work must finish, and the writes can wait", remedy.Wait("that session has ended its transaction"))
	case pgclient.Unconfirmed:
		alone := remedy.SetDatabase("synchronous_standby_names", "''").Noting("until a standby is named again, a failover of Postgres can lose acknowledged writes")
		return remedy.Do(remedy.StartOther("the synchronous standby of Postgres").Noting("the view pg_stat_replication lists it once it is connected")).
			OrIf("that standby is lost, or the writes cannot wait", alone)
	}
	return nil
}

// bringBack returns the plan for data that is gone. The given steps prepare the database for a restore.
func (c Client) bringBack(what string, prepare ...remedy.Step) remedy.Plan {
	plan := remedy.If("it was only renamed", remedy.PutBack(what).On(databaseServer))
	stop, start := remedy.Stop().On(remedy.AllServers), remedy.Start().On(remedy.AllServers)
	if c.Restore != nil {
		plan = plan.OrIf("it was dropped", slices.Concat([]remedy.Step{stop}, prepare, c.Restore, []remedy.Step{start})...).Losing("the writes that the backup lacks")
	}
	return plan.OrIf("you have a backup of Postgres", stop, remedy.PutBack(what).On(databaseServer), start).Losing("the writes that this backup lacks")
}

// Package diagnose turns the error of something that a server depends on into the plan that ends it. [Database] is for Postgres, and [Place]
// is for the directory or bucket of a backup or a witness.
//
// A plan has only what the error itself proves, or a look that changes nothing. It is empty for all other errors. No plan creates a
// directory or a bucket, because a share that is not mounted looks like a missing directory.
//
// The package knows no flags and no store, and keeps no state.
package diagnose

import (
	"context"
	"errors"
	"io/fs"
	"net"
	"net/http"
	"os"
	"strings"
	"syscall"

	"github.com/minio/minio-go/v7"

	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
	"github.com/keelson-io/keelson/internal/base/owner"
	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/remedy"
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
	if f.Text != "" { // something has responded, even if another of several hosts is down
		return f.Text, c.planFor(f)
	}
	if lookup, ok := errors.AsType[*net.DNSError](err); ok {
		return "DNS gives no address for " + lookup.Name, lookUp(lookup.Name)
	}
	address, look := remedy.Database, remedy.Plan(nil)
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Addr != nil {
		address = op.Addr.String()
	}
	// The plan does not start the database. After a failover, that could start a second primary.
	if host, port, err := net.SplitHostPort(address); err == nil {
		look = remedy.Do(remedy.Run("see whether Postgres runs and can be reached", "pg_isready", "--host="+host, "--port="+port))
	}
	switch {
	case errors.Is(err, syscall.ECONNREFUSED):
		return address + " refuses the connection", look
	case errors.Is(err, syscall.EHOSTUNREACH), errors.Is(err, syscall.ENETUNREACH):
		return "no route leads to " + address, look
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, os.ErrDeadlineExceeded):
		return address + " does not respond", look
	}
	return pgclient.FailedHandshake(err), nil
}

func lookUp(host string) remedy.Plan {
	return remedy.Do(remedy.Run("see what DNS responds", "getent", "hosts", host))
}

func (c Client) planFor(f pgclient.Fault) remedy.Plan {
	execute := remedy.Execute(f.Statement)
	switch f.Kind {
	case pgclient.WrongPassword:
		const note = "Postgres gives the same response if the role was dropped or has expired"
		if c.PasswordFile != "" {
			return remedy.Do(remedy.Correct(c.PasswordFile).Noting(note))
		}
		return remedy.Do(remedy.Correct("the database's password in the server's settings").Noting(note), remedy.Restart())
	case pgclient.NotAdmitted:
		return remedy.Do(remedy.Correct("the role's line in pg_hba.conf").On(databaseServer), remedy.Execute("SELECT pg_reload_conf()"))
	case pgclient.Forbidden, pgclient.RowSecurity:
		return remedy.Do(execute)
	case pgclient.NoSlots:
		return remedy.Do(remedy.Execute("SELECT usename, client_addr, count(*) FROM pg_stat_activity GROUP BY 1, 2").Noting("It shows who holds the connections"))
	case pgclient.InRecovery:
		return remedy.If("another database server is the primary", remedy.Set("datastore", "URL"), remedy.Restart()).
			OrIf("the primary is lost for good", remedy.Execute("SELECT pg_promote()")).Losing("the writes that this standby has not received")
	case pgclient.ReadOnly:
		return onlyIf("the database is meant to take writes", remedy.SetDatabase("default_transaction_read_only", "off")) // it may be an old primary
	case pgclient.DiskFull:
		return remedy.Do(remedy.FreeSpace(remedy.Database).Noting("Postgres needs all of its own files, also those in pg_wal"))
	case pgclient.NoDatabase, pgclient.NoTables:
		return c.restore(f.Statement)
	case pgclient.Locked:
		return onlyIf("that session's work may be rolled back", execute)
	case pgclient.Unconfirmed:
		alone := remedy.SetDatabase("synchronous_standby_names", "''").Noting("A failover of Postgres can then lose acknowledged writes")
		return remedy.Do(remedy.StartOther("the synchronous standby of Postgres")).OrIf("that standby is lost, or the writes cannot wait", alone)
	}
	return nil
}

// onlyIf returns the plan for a step that the operator must weigh. Its first way says so, because the catalog's advice is about disks.
func onlyIf(clause string, step remedy.Step) remedy.Plan {
	return remedy.Quote("Find out whether "+clause+". "+remedy.If("so", step).String(), nil).OrIf(clause, step)
}

// restore returns the plan for a database or tables that are missing. The statement prepares the database for a restore, and may be "".
func (c Client) restore(statement string) remedy.Plan {
	if c.Restore == nil {
		return nil
	}
	steps := []remedy.Step{remedy.Stop().On(remedy.AllServers)}
	if statement != "" {
		steps = append(steps, remedy.Execute(statement))
	}
	steps = append(append(steps, c.Restore...), remedy.Start().On(remedy.AllServers))
	return remedy.If("it was dropped", steps...).Losing("the writes that the backup lacks")
}

// Place returns the plan for a directory or a bucket whose use has ended with err, which may be nil.
func Place(name string, err error) remedy.Plan {
	if destination.IsURL(name) {
		return bucket(name, err)
	}
	return directory(destination.Dir(name).Absolute().String(), err)
}

func bucket(name string, err error) remedy.Plan {
	const s3Server = "the S3 server"
	if lookup, ok := errors.AsType[*net.DNSError](err); ok {
		return lookUp(lookup.Name)
	}
	switch refusal, _ := errors.AsType[minio.ErrorResponse](err); {
	case errors.Is(err, destination.ErrNoCredentials), refusal.Code == "InvalidAccessKeyId", refusal.Code == "SignatureDoesNotMatch",
		refusal.Code == "ExpiredToken", refusal.Code == "InvalidToken":
		return remedy.Do(remedy.Correct("the credentials for " + name).Noting("keelson init has put them into s3-credentials, beside keelson.yaml. Only new variables need a restart"))
	case refusal.StatusCode == http.StatusInsufficientStorage, strings.Contains(refusal.Code, "QuotaExceeded"):
		return remedy.Do(remedy.FreeSpace(name).On(s3Server))
	case refusal.Code == "AccessDenied":
		return remedy.Do(remedy.Correct("the policy for " + name).On(s3Server).Noting("The server must be allowed to list, read, write and delete there"))
	}
	return nil
}

func directory(dir string, err error) remedy.Plan {
	if unmounted, ok := errors.AsType[*destination.NotMountedError](err); ok {
		mount := remedy.Mount("the disk or share", unmounted.Point)
		if unmounted.InFstab {
			mount.Words = remedy.Words{"mount", unmounted.Point}
		}
		return remedy.Do(mount)
	}
	switch {
	case errors.Is(err, destination.ErrNoRoom), errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		return remedy.Do(remedy.FreeSpace(dir))
	case errors.Is(err, syscall.EROFS): // the kernel may have made it read-only because the disk fails
		return remedy.Do(remedy.Run("see how it is mounted", "findmnt", "--target", dir))
	case errors.Is(err, syscall.ESTALE), errors.Is(err, syscall.ENOTCONN):
		return remedy.Do(remedy.Remount(dir))
	case errors.Is(err, fs.ErrPermission):
		// No step changes an owner. The directory may be a bare mount point, or may have the files of other programs and machines.
		user := owner.Name(uint32(os.Geteuid()))
		return remedy.Do(remedy.Inspect(dir).Noting("The user " + user + " must be able to read and write all of Keelson's files there. Check the mount before you change an owner"))
	case errors.Is(err, destination.ErrNoDirectory), errors.Is(err, fs.ErrNotExist), errors.Is(err, syscall.ENOTDIR), errors.Is(err, fs.ErrExist):
		return lookAt(dir)
	}
	return nil
}

func lookAt(dir string) remedy.Plan {
	return remedy.Do(remedy.Inspect(dir).Noting("If it belongs on a disk or a share, check the mount before you create or change anything"))
}

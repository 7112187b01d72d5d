// Package diagnose turns the error of something that a server depends on into the plan that ends it. [Database] is for Postgres, and [Place]
// is for the directory or bucket of a backup or a witness.
//
// A plan names a cause only if the error shows it. It has several ways only where the operator knows more than the server.
//
// The package knows no flags and no store, and keeps no state.
package diagnose

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io/fs"
	"net"
	"net/http"
	"os"
	"os/user"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/keelson-io/keelson/drivers/postgres/pgclient"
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

// Place returns the plan for a directory or a bucket whose use has ended with err, which may be nil.
func Place(name string, err error) (plan remedy.Plan) {
	if destination.IsURL(name) {
		plan = bucket(name, err)
	} else {
		name = destination.Dir(name).Absolute().String()
		plan = directory(name, err)
	}
	if plan == nil {
		return remedy.Do(remedy.RepairPlace(name))
	}
	return plan
}

func bucket(name string, err error) remedy.Plan {
	switch refusal, _ := errors.AsType[minio.ErrorResponse](err); {
	case errors.Is(err, destination.ErrNoCredentials), refusal.Code == "InvalidAccessKeyId", refusal.Code == "SignatureDoesNotMatch",
		refusal.Code == "ExpiredToken", refusal.Code == "InvalidToken":
		return remedy.Do(remedy.Correct("the credentials for " + name).Noting("new variables take effect only after a restart of the server"))
	case refusal.Code == "RequestTimeTooSkewed":
		return remedy.Do(remedy.SetClock().Noting("it must agree with the clock of the S3 server"))
	case refusal.Code == minio.NoSuchBucket:
		return remedy.Do(remedy.Create("the bucket of " + name).On(s3Server).Noting("a new bucket has none of the old one's files"))
	case refusal.StatusCode == http.StatusInsufficientStorage, strings.Contains(refusal.Code, "QuotaExceeded"):
		return remedy.Do(remedy.FreeSpace(name).On(s3Server).Noting("a quota of the bucket has the same effect as a full disk"))
	case refusal.StatusCode == http.StatusForbidden:
		return remedy.Do(remedy.Correct("the policy for " + name).On(s3Server).Noting("the server's key must be allowed to list, read, write and delete there"))
	case errors.As(err, new(*tls.CertificateVerificationError)):
		return remedy.Do(remedy.Renew("the certificate", "one that this machine trusts").On(s3Server)).
			OrIf("that certificate is right", remedy.Correct("the CAs that the server trusts for "+name), remedy.Restart())
	case errors.Is(err, destination.ErrStalled):
		err = context.DeadlineExceeded
	}
	_, plan := connection(s3Server, err)
	return plan
}

const s3Server = "the S3 server"

func directory(dir string, err error) remedy.Plan {
	switch {
	case errors.Is(err, destination.ErrNoRoom), errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		return remedy.Do(remedy.FreeSpace(dir))
	case errors.Is(err, syscall.EROFS):
		return remedy.Do(remedy.Remount(dir).Noting("it is read-only now. A file server must also export it for writing"))
	case errors.Is(err, syscall.ESTALE), errors.Is(err, syscall.ENOTCONN):
		return remedy.Do(remedy.Remount(dir).Noting("the present mount has lost its file server"))
	case errors.Is(err, syscall.EIO):
		return remedy.Do(remedy.RepairDisk(dir).Noting("the kernel's log has the details"))
	case errors.Is(err, destination.ErrStalled), errors.Is(err, context.DeadlineExceeded), errors.Is(err, syscall.EHOSTDOWN):
		server := "the file server of " + dir
		return remedy.If("it is on a share", remedy.StartOther(server).Noting("a firewall on the way to it has the same effect")).
			OrIf("it is on a local disk", remedy.RepairDisk(dir))
	case errors.Is(err, fs.ErrPermission):
		return unlessStuck(func() remedy.Plan { return refused(dir, err, os.Geteuid()) })
	case errors.Is(err, destination.ErrNoDirectory), errors.Is(err, fs.ErrNotExist), errors.Is(err, syscall.ENOTDIR), errors.Is(err, fs.ErrExist):
		return unlessStuck(func() remedy.Plan { return missing(dir) })
	}
	return nil
}

// unlessStuck returns no plan if look takes long. A share may have begun to hang since its last error.
func unlessStuck(look func() remedy.Plan) remedy.Plan {
	found := make(chan remedy.Plan, 1)
	go func() { found <- look() }()
	select {
	case plan := <-found:
		return plan
	case <-time.After(5 * time.Second):
		return nil
	}
}

// missing returns no plan if the directory is there.
func missing(dir string) remedy.Plan {
	path := dir
	info, err := os.Stat(path)
	for err != nil && path != filepath.Dir(path) {
		path = filepath.Dir(path)
		info, err = os.Stat(path)
	}
	create := remedy.Create(dir).Noting("it must belong to the server's user, and has none of the old files")
	switch {
	case err != nil, path == dir && info.IsDir():
		return nil
	case !info.IsDir():
		return remedy.Do(remedy.MoveAway(path).Noting("it is a file, where a directory must be"), create)
	}
	return remedy.If("its disk or share is not mounted", remedy.Mount("it", "its place above "+dir)).
		OrIf("it was moved", remedy.PutBack(dir)).OrIf("it was deleted", create)
}

// refused returns the plan for a permission that the user me lacks. If another user has made the files, a new owner would only lock that user out.
func refused(dir string, err error, me int) remedy.Plan {
	permit := remedy.Permit(dir, err)
	path := dir
	if failed, ok := errors.AsType[*fs.PathError](err); ok && strings.HasPrefix(failed.Path, dir+"/") {
		path = failed.Path
	}
	owner := firstOwner(dir, path)
	if owner == 0 || owner == me || me == 0 {
		return remedy.Do(permit)
	}
	id := strconv.Itoa(owner)
	cause := "the files in " + dir + " belong to the user ID " + id + ", and the server has the ID " + strconv.Itoa(me)
	steps := []remedy.Step{remedy.Stop(), remedy.SetUser(id, dir).Noting(cause), remedy.Start()}
	if other, err := user.LookupId(id); err == nil {
		cause += ". Here " + other.Username + " has the ID " + id + ", so ID stands for a number that is free on all machines"
		steps[1] = remedy.SetUser("ID", dir).Noting(cause)
		for i := range steps {
			steps[i].Machines = []string{remedy.AllServers}
		}
	}
	return remedy.If("other machines use that directory too", steps...).OrIf("no other machine does", permit)
}

// firstOwner returns the first owner on the way from dir down to path that is a real user, or 0. So all machines find the same one.
func firstOwner(dir, path string) (uid int) {
	const nobody = 65534 // a share shows that for root, and for a user whom it does not know
	for ; len(path) >= len(dir) && path != filepath.Dir(path); path = filepath.Dir(path) {
		if info, err := os.Stat(path); err == nil {
			if owner := int(info.Sys().(*syscall.Stat_t).Uid); owner != 0 && owner != nobody {
				uid = owner
			}
		}
	}
	return uid
}

// connection explains an error of the network on the way to a service, such as "the database". It returns no plan for other errors.
func connection(service string, err error) (cause string, _ remedy.Plan) {
	address := service
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Addr != nil {
		address = op.Addr.String()
	}
	start, open := remedy.Do(remedy.StartOther(service)), remedy.Open(address, "this server").On(service)
	switch lookup, isLookup := errors.AsType[*net.DNSError](err); {
	case isLookup:
		return "DNS gives no address for " + lookup.Name, remedy.Do(remedy.Resolve(lookup.Name, "the address of "+service))
	case errors.Is(err, syscall.ECONNREFUSED):
		return address + " refuses the connection", start.OrIf("it is running", open.Noting("it must also listen at that address"))
	case errors.Is(err, syscall.EHOSTUNREACH), errors.Is(err, syscall.ENETUNREACH):
		return "no route leads to " + address, start.OrIf("it is running", remedy.Correct("the route to "+address))
	case errors.Is(err, context.DeadlineExceeded), errors.Is(err, os.ErrDeadlineExceeded):
		return address + " does not respond", start.OrIf("it is running", open)
	}
	return "", nil
}

package diagnose

import (
	"context"
	"crypto/tls"
	"errors"
	"io/fs"
	"net/http"
	"os"
	"os/user"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/backup/destination"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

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
	case errors.Is(err, backup.ErrNoCredentials), refusal.Code == "InvalidAccessKeyId", refusal.Code == "SignatureDoesNotMatch",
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
	case errors.Is(err, backup.ErrStalled):
		err = context.DeadlineExceeded
	}
	_, plan := connection(s3Server, err)
	return plan
}

const s3Server = "the S3 server"

func directory(dir string, err error) remedy.Plan {
	switch {
	case errors.Is(err, backup.ErrNoRoom), errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		return remedy.Do(remedy.FreeSpace(dir))
	case errors.Is(err, syscall.EROFS):
		return remedy.Do(remedy.Remount(dir).Noting("it is read-only now. A file server must also export it for writing"))
	case errors.Is(err, syscall.ESTALE), errors.Is(err, syscall.ENOTCONN):
		return remedy.Do(remedy.Remount(dir).Noting("the present mount has lost its file server"))
	case errors.Is(err, syscall.EIO):
		return remedy.Do(remedy.RepairDisk(dir).Noting("the kernel's log has the details"))
	case errors.Is(err, backup.ErrStalled), errors.Is(err, context.DeadlineExceeded), errors.Is(err, syscall.EHOSTDOWN):
		server := "the file server of " + dir
		return remedy.If("it is on a share", remedy.StartOther(server).Noting("a firewall on the way to it has the same effect")).
			OrIf("it is on a local disk", remedy.RepairDisk(dir))
	case errors.Is(err, fs.ErrPermission):
		return unlessStuck(func() remedy.Plan { return refused(dir, err, os.Geteuid()) })
	case errors.Is(err, backup.ErrNoDirectory), errors.Is(err, fs.ErrNotExist), errors.Is(err, syscall.ENOTDIR), errors.Is(err, fs.ErrExist):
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

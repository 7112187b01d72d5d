package diagnose

import (
	"context"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/minio/minio-go/v7"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/operator"
)

func TestPlace(t *testing.T) {
	const bucket = "s3://b/p"
	dir := t.TempDir()
	for _, c := range []struct {
		place string
		err   error
		want  string
	}{
		{dir, syscall.EDQUOT, "Delete other files"},
		{dir, syscall.EROFS, "it is read-only now"},
		{dir, syscall.ESTALE, "lost its file server"},
		{dir, syscall.EIO, "Repair the disk"},
		{dir, context.DeadlineExceeded, "start the file server"},
		{dir, fs.ErrNotExist, "writable again"}, // only a file is missing
		{dir + "/gone", ErrNoDirectory, "is not mounted"},
		{bucket, backup.ErrNoCredentials, "credentials"},
		{bucket, minio.ErrorResponse{StatusCode: 403, Code: "SignatureDoesNotMatch"}, "credentials"},
		{bucket, minio.ErrorResponse{StatusCode: 403, Code: "RequestTimeTooSkewed"}, "Set the clock"},
		{bucket, minio.ErrorResponse{StatusCode: 403, Code: "AccessDenied"}, "policy"},
		{bucket, minio.ErrorResponse{StatusCode: 404, Code: "NoSuchBucket"}, "Create the bucket"},
		{bucket, minio.ErrorResponse{StatusCode: 507}, "Delete other files"},
		{bucket, &net.DNSError{Name: "s3.example"}, "DNS resolve s3.example"},
		{bucket, syscall.ECONNREFUSED, "Start the S3 server"},
	} {
		if got := Place(c.place, fmt.Errorf("write: %w", c.err)).String(); !strings.Contains(strings.ToLower(got), strings.ToLower(c.want)) {
			t.Errorf("%v: got %s", c.err, got)
		}
	}
}

func TestFileInTheWay(t *testing.T) {
	file := filepath.Join(t.TempDir(), "share")
	assert.OK(t, os.WriteFile(file, nil, 0o600))
	place := filepath.Join(file, "place")
	write := func() error { return os.WriteFile(filepath.Join(place, "x"), nil, 0o600) }
	operator.Follow(t, "backup_failing", Place(place, write())[0], operator.Hands{
		remedy.ActionMoveAway: func(s remedy.Step, _ string) { assert.OK(t, os.Rename(s.Target, s.Target+".away")) },
		remedy.ActionCreate:   func(s remedy.Step, _ string) { assert.OK(t, os.MkdirAll(s.Target, 0o700)) },
	})
	assert.OK(t, write())
}

// The owner of the directory is the test's user, or 4242 if that is root. The server has another ID.
func TestOtherUserID(t *testing.T) {
	dir, owner := t.TempDir(), os.Geteuid()
	if owner == 0 {
		owner = 4242
		assert.OK(t, os.Chown(dir, owner, -1))
	}
	err := &fs.PathError{Op: "open", Path: dir + "/continuous/x", Err: syscall.EACCES}
	got := refused(dir, err, owner+1).At(remedy.Site{Name: "b", Service: "keelson", User: "keelson", Dirs: []string{"/etc/keelson"}})
	id := got[0].Steps[1].Value
	if want := fmt.Sprintf("chown -R --from=keelson %s /etc/keelson %s && usermod --uid %[1]s keelson", id, dir); !strings.Contains(got.String(), want) || id != fmt.Sprint(owner) && id != "ID" {
		t.Errorf("got %v", got)
	}
	if own := refused(dir, err, owner); len(own) != 1 || own[0].Steps[0].Action != remedy.ActionPermit {
		t.Errorf("for its own files the server gets %v", own)
	}
}

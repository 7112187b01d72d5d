package diagnose

import (
	"context"
	"fmt"
	"net"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/minio/minio-go/v7"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/test/kit/assert"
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
		{dir, syscall.EROFS, "findmnt --target " + dir},
		{dir, syscall.ESTALE, "Mount the file system"},
		{dir, syscall.EIO, ""},
		{dir, context.DeadlineExceeded, ""},
		{dir, nil, ""},
		{dir, &destination.NotMountedError{Point: "/nas", InFstab: true}, ": mount /nas"},
		{dir, &destination.NotMountedError{Point: "/nas"}, "Mount the disk or share at /nas"},
		{dir + "/gone", destination.ErrNoDirectory, "namei -l " + dir + "/gone"},
		{bucket, destination.ErrNoCredentials, "credentials"},
		{bucket, minio.ErrorResponse{StatusCode: 403, Code: "SignatureDoesNotMatch"}, "credentials"},
		{bucket, minio.ErrorResponse{StatusCode: 403, Code: "AccessDenied"}, "policy"},
		{bucket, minio.ErrorResponse{StatusCode: 404, Code: "NoSuchBucket"}, ""},
		{bucket, minio.ErrorResponse{StatusCode: 507}, "Delete other files"},
		{bucket, &net.DNSError{Name: "s3.example"}, "getent hosts s3.example"},
		{bucket, syscall.ECONNREFUSED, ""},
	} {
		if got := Place(c.place, fmt.Errorf("write: %w", c.err)).String(); !strings.Contains(got, c.want) || c.want == "" && got != "" {
			t.Errorf("%v: got %s", c.err, got)
		}
	}
}

// A bare mount point belongs to root. If the server got it, the backup would begin again on the local disk.
func TestOnlyABackupGetsANewOwner(t *testing.T) {
	dir := t.TempDir()
	command := func(dir string) string { return Place(dir, syscall.EACCES).Steps()[0].Words.String() }
	assert.Equal(t, command(dir), "namei -l "+dir)
	assert.Equal(t, command(dir+"/keelson"), "namei -l "+dir+"/keelson")
	assert.OK(t, os.Mkdir(dir+"/photos", 0o700))
	assert.Equal(t, command(dir), "namei -l "+dir)
	assert.OK(t, os.Mkdir(dir+"/continuous", 0o700))
	if got := command(dir); !strings.Contains(got, "chown -R") {
		t.Errorf("got %s", got)
	}
}

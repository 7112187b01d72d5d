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

// The directory may be a bare mount point, or may have the files of others.
func TestNoPlaceGetsANewOwner(t *testing.T) {
	dir := t.TempDir()
	assert.OK(t, os.Mkdir(dir+"/continuous", 0o700))
	steps := Place(dir, syscall.EACCES).Steps()
	assert.Equal(t, len(steps), 1)
	assert.Equal(t, steps[0].Words.String(), "namei -l "+dir)
}

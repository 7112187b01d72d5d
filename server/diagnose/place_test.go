package diagnose

import (
	"context"
	"fmt"
	"io/fs"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/minio/minio-go/v7"

	"github.com/keelson-io/keelson/internal/destination"
	"github.com/keelson-io/keelson/server/remedy"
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
		{dir + "/gone", destination.ErrNoDirectory, "is not mounted"},
		{bucket, destination.ErrNoCredentials, "credentials"},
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
	keys, tools := t.TempDir(), t.TempDir()
	step := refused(dir, err, owner+1).At(remedy.Site{Name: "b", Service: "keelson", User: "keelson", Dirs: []string{keys}})[0].Steps[1]
	id := step.Value
	if id != fmt.Sprint(owner) && id != "ID" {
		t.Errorf("got %v", step)
	}
	// chown fails for a part of its paths on a spare, which has no data directory, and on a share that root may not read.
	// The user must have the ID of its files afterwards, or the server would not start.
	for failing, want := range map[string]string{
		"chown":   fmt.Sprintf("usermod --uid %s keelson\nchown -R --from=77 %[1]s %s %s\n", id, keys, dir),
		"usermod": fmt.Sprintf("usermod --uid %s keelson\n", id),
	} {
		for name, script := range map[string]string{"id": "echo 77", "chown": `echo chown "$@"`, "usermod": `echo usermod "$@"`} {
			assert.OK(t, os.WriteFile(filepath.Join(tools, name), fmt.Appendf(nil, "#!/bin/sh\n%s\n[ %s != %s ]", script, name, failing), 0o755))
		}
		cmd := exec.Command(step.Words[0], step.Words[1:]...)
		cmd.Env = []string{"PATH=" + tools}
		if out, _ := cmd.Output(); string(out) != want {
			t.Errorf("%s fails: got %q", failing, out)
		}
	}
	if own := refused(dir, err, owner); len(own) != 1 || own[0].Steps[0].Action != remedy.ActionPermit {
		t.Errorf("for its own files the server gets %v", own)
	}
}

package process

import (
	"context"
	"errors"
	"io/fs"
	"strings"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/test/kit/testlog"
)

type unlistedDir struct {
	*backup.Dir
	err error
}

func (d unlistedDir) List(context.Context) ([]backup.Backup, error) { return nil, d.err }

func TestOnlyAForbiddenListingCountsAsPlain(t *testing.T) {
	for failure, want := range map[error]error{syscall.EIO: syscall.EIO, context.Canceled: context.Canceled, syscall.EACCES: nil, fs.ErrNotExist: nil} {
		var log testlog.Log
		if _, err := snapshotsEncrypted(t.Context(), unlistedDir{err: failure}, log.Logger()); !errors.Is(err, want) {
			t.Errorf("after %q: got %v, want %v", failure, err, want)
		}
		if warned := strings.Contains(log.String(), "may not be listed"); warned != (failure == syscall.EACCES) {
			t.Errorf("after %q the log has %q", failure, log.String())
		}
	}
}

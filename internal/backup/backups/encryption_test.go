package backups

import (
	"context"
	"errors"
	"io/fs"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/internal/destination"
)

type unlistedDir struct {
	*destination.Directory
	err error
}

func (d unlistedDir) List(context.Context) ([]destination.Snapshot, error) { return nil, d.err }

func TestFirstBackupWaitsForTheListingOfTheOtherKind(t *testing.T) {
	for failure, want := range map[error]error{syscall.EIO: syscall.EIO, context.Canceled: context.Canceled, syscall.EACCES: syscall.EACCES, fs.ErrNotExist: nil} {
		if _, err := (&continuous{target: unlistedDir{err: failure}}).snapshotsEncrypted(t.Context()); !errors.Is(err, want) {
			t.Errorf("after %q: got %v, want %v", failure, err, want)
		}
	}
}

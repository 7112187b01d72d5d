package pastcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"path/filepath"
	"syscall"

	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/node/datadir"
)

type saveOptions struct {
	path       string
	lostQuorum bool // accept a server that may lag behind its cluster
	bar        *display.ProgressLine
}

// partSuffix marks a file that is still being downloaded.
const partSuffix = ".part"

// save downloads a snapshot. The file gets its final name only after it is verified and synced.
func save(ctx context.Context, conn grpc.ClientConnInterface, to saveOptions) (s etcdclient.Snapshot, err error) {
	unfinished := to.path + partSuffix
	file, err := createPart(unfinished)
	if err != nil {
		return s, err
	}
	// Closing the file releases its lock. So the code below must rename or remove the file before closing it.
	s, err = downloadSnapshot(ctx, conn, file, to)
	if err == nil {
		err = disk.SyncFile(file)
	}
	if err == nil {
		err = disk.RenameFile(unfinished, to.path)
	}
	if err != nil {
		return etcdclient.Snapshot{}, errors.Join(err, os.Remove(unfinished), file.Close())
	}
	if err := (disk.Locked{File: file}).Close(); err != nil {
		return etcdclient.Snapshot{}, err
	}
	return s, syncdir.Sync(filepath.Dir(to.path))
}

// saveToStream is like save, but writes to w. It writes nothing before the snapshot is verified, because a pipeline may ignore the
// exit code.
func saveToStream(ctx context.Context, conn grpc.ClientConnInterface, w io.Writer, to saveOptions) (s etcdclient.Snapshot, err error) {
	file, err := os.CreateTemp("", "keelson-snapshot-")
	if err != nil {
		return s, fmt.Errorf("set TMPDIR to a directory with enough free space for the snapshot: %w", err)
	}
	defer file.Close()
	if err := os.Remove(file.Name()); err != nil {
		return s, err
	}
	if s, err = downloadSnapshot(ctx, conn, file, to); err != nil {
		return s, err
	}
	// A write to a full pipe cannot be interrupted, and must not keep the command from ending.
	copied := make(chan error, 1)
	go func() {
		_, err := io.Copy(w, io.NewSectionReader(file, 0, math.MaxInt64))
		copied <- err
	}()
	select {
	case err := <-copied:
		return s, err
	case <-ctx.Done():
		return s, ctx.Err()
	}
}

// downloadSnapshot fills and verifies the file, and shows the progress.
func downloadSnapshot(ctx context.Context, conn grpc.ClientConnInterface, file *os.File, to saveOptions) (etcdclient.Snapshot, error) {
	to.bar.Set("waiting for the server to make the snapshot")
	show := to.bar.Meter(display.Bytes)
	progress := func(done, total int64) { show("saving", done, total) }
	s, err := etcdclient.Save(ctx, conn, file, etcdclient.SaveOptions{LostQuorum: to.lostQuorum, Progress: progress})
	if err != nil {
		err = etcdclient.PlainError(err)
	}
	return s, err
}

var errSaving = errors.New("another snapshot is being saved to the same file")

// createPart creates and locks the temporary file. It reuses a file that a killed process left behind.
func createPart(path string) (*os.File, error) {
	for {
		file, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
		if err != nil {
			return nil, err
		}
		hasName, err := lockPart(file)
		if err == nil && hasName {
			if err = file.Truncate(0); err == nil {
				return file, nil
			}
		}
		if err = errors.Join(err, file.Close()); err != nil {
			return nil, err
		}
	}
}

// lockPart locks the file and reports whether it is still at its path. The previous lock holder may have renamed or removed the file.
func lockPart(file *os.File) (hasName bool, err error) {
	switch err := syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); {
	case errors.Is(err, syscall.EWOULDBLOCK):
		return false, fmt.Errorf("%s: %w", file.Name(), errSaving)
	case err != nil:
		return false, fmt.Errorf("lock %s: %w", file.Name(), err)
	}
	mine, err := file.Stat()
	if err != nil {
		return false, err
	}
	if err = datadir.LeadsTo(file.Name(), mine); errors.As(err, new(*datadir.AlteredError)) {
		return false, nil
	}
	return err == nil, err
}

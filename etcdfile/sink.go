package etcdfile

import (
	"errors"
	"os"
	"path/filepath"

	"golang.org/x/sync/errgroup"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/memlimit"
	"github.com/keelson-io/keelson/internal/base/syncdir"
)

// sink takes the pages of a Writer. Its last call is a seal that succeeds, or abort.
type sink interface {
	// batchBytes is how much the Writer collects for the next write.
	batchBytes() int
	// write takes over the next pages, and returns an empty buffer for those after them.
	write(batch []byte) ([]byte, error)
	// seal gets the meta pages, which make the file valid.
	seal(head []byte) error
	abort() error
}

const batchBytes = 4 << 20

// fileSink writes one batch while the next is built. It syncs each batch, because one large sync would delay a server on the same disk.
type fileSink struct {
	file    *os.File
	writing errgroup.Group
	written []byte // the batch that is being written
}

func (*fileSink) batchBytes() int { return memlimit.Scaled(batchBytes) }

func (s *fileSink) write(batch []byte) ([]byte, error) {
	if err := s.writing.Wait(); err != nil {
		return nil, err
	}
	next := s.written[:0]
	s.written = batch
	s.writing.Go(func() error {
		if _, err := s.file.Write(batch); err != nil {
			return err
		}
		return disk.SyncFile(s.file)
	})
	return next, nil
}

// seal writes the meta pages once all other pages are durable. It closes the file.
func (s *fileSink) seal(head []byte) error {
	if err := s.writing.Wait(); err != nil {
		return err
	}
	if _, err := s.file.WriteAt(head, 0); err != nil {
		return err
	}
	return errors.Join(disk.SyncFile(s.file), disk.Locked{File: s.file}.Close(), syncdir.Sync(filepath.Dir(s.file.Name())))
}

func (s *fileSink) abort() error {
	// Errors of the content no longer matter.
	_ = s.writing.Wait()
	shrink(s.file)
	_ = s.file.Close()
	return os.Remove(s.file.Name())
}

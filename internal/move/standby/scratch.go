package standby

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"sync"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/mounts"
	"github.com/keelson-io/keelson/internal/base/syncdir"
)

// scratch is a file that vanishes when it is closed. It stops growing before the store runs short of disk space.
type scratch struct {
	file *os.File
	dir  string
	size int64
}

var errNoScratch = errors.New("no space for a temporary file")

func newScratch(dir string) (*scratch, error) {
	if err := syncdir.MkdirAll(dir); err != nil {
		return nil, err
	}
	file, err := os.CreateTemp(dir, "snapshot-") // a start removes files with this prefix
	if err != nil {
		return nil, err
	}
	if err := os.Remove(file.Name()); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return &scratch{file: file, dir: dir}, nil
}

func (s *scratch) Write(p []byte) (int, error) {
	left := mounts.SpaceOf(s.dir)
	if left.Free -= int64(len(p)); left.Crowds(s.size + int64(len(p))) {
		return 0, fmt.Errorf("the disk of %s has %w of more than %s", s.dir, errNoScratch, humanize.Bytes(uint64(s.size)))
	}
	n, err := s.file.Write(p)
	s.size += int64(n)
	return n, err
}

// spool keeps the responses of a watch in a file, so that the watch never waits for its reader. It takes no more responses once
// the reader has caught up. It closes when the reader goes on, or when the file fails. The zero spool is closed. A spool is safe for
// concurrent use.
type spool struct {
	mu   sync.Mutex
	to   *scratch // nil if the spool is closed
	read int64    // the offset of the next response
	full bool     // the reader has caught up
}

// lengthBytes is the size of the length before each response.
const lengthBytes = 4

// add returns false if the spool takes no more responses.
func (s *spool) add(r *pb.WatchResponse) (added bool, _ error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.to == nil || s.full {
		return false, nil
	}
	frame, err := proto.MarshalOptions{}.MarshalAppend(make([]byte, lengthBytes), r)
	if err == nil {
		binary.BigEndian.PutUint32(frame, uint32(len(frame)-lengthBytes))
		_, err = s.to.Write(frame)
	}
	if err != nil {
		s.closeLocked()
		return false, fmt.Errorf("keep the changes that arrive during the copy: %w", err)
	}
	return true, nil
}

// next returns the next response. If there is none, it closes the spool, and returns nil.
func (s *spool) next() (*pb.WatchResponse, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.to == nil || s.read == s.to.size {
		s.closeLocked()
		return nil, nil
	}
	length := make([]byte, lengthBytes)
	if _, err := s.to.file.ReadAt(length, s.read); err != nil {
		return nil, err
	}
	data := make([]byte, binary.BigEndian.Uint32(length))
	if _, err := s.to.file.ReadAt(data, s.read+lengthBytes); err != nil {
		return nil, err
	}
	s.read += lengthBytes + int64(len(data))
	s.full = s.full || s.read == s.to.size
	r := new(pb.WatchResponse)
	return r, proto.Unmarshal(data, r)
}

// state reports whether the spool is open, and whether next would return a response.
func (s *spool) state() (open, waiting bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.to != nil, s.to != nil && s.read < s.to.size
}

// rewind lets next begin again. It returns false if the spool is closed.
func (s *spool) rewind() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.read = 0
	return s.to != nil
}

func (s *spool) close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closeLocked()
}

func (s *spool) closeLocked() {
	if s.to != nil {
		s.to.file.Close()
		s.to = nil
	}
}

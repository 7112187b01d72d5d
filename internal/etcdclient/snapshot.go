package etcdclient

import (
	"bufio"
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/internal/etcdfile"
)

// Snapshot describes a download.
type Snapshot struct {
	Size    int64  // bytes received; also set after an error
	Version string // the server's storage version
}

// hashError is an etcdfile.ErrHash with its own message.
type hashError string

func (e hashError) Error() string { return string(e) }
func (e hashError) Unwrap() error { return etcdfile.ErrHash }

// acceptOldKey is the metadata with which a client asks for a snapshot of data that may be out of date.
const acceptOldKey = "keelson-accept-old"

// AcceptOld returns a context for Download. A standby then sends its copy even if that has stopped. Other servers ignore it.
func AcceptOld(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, acceptOldKey, "true")
}

// AcceptsOld reports whether the client of an incoming call has used AcceptOld.
func AcceptsOld(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, acceptOldKey)) > 0
}

// Download writes a server's snapshot to w, and reports progress after each chunk. It returns gRPC errors unchanged. The error matches
// etcdfile.ErrHash if the sha256 at the end of the snapshot is missing or wrong.
func Download(ctx context.Context, conn grpc.ClientConnInterface, w io.Writer, progress func(done, total int64)) (s Snapshot, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := pb.NewMaintenanceClient(conn).Snapshot(ctx, &pb.SnapshotRequest{})
	if err != nil {
		return s, err
	}
	out := bufio.NewWriterSize(w, 1<<20)
	sum := sha256.New()
	var tail []byte // the last bytes so far, which may be the sha256
	for {
		r, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return s, err
		}
		s.Version = cmp.Or(r.Version, s.Version)
		s.Size += int64(len(r.Blob))
		if _, err := out.Write(r.Blob); err != nil {
			return s, err
		}
		tail = append(tail, r.Blob...)
		if n := len(tail) - etcdfile.HashSize; n > 0 {
			sum.Write(tail[:n])
			tail = append(tail[:0], tail[n:]...)
		}
		progress(s.Size, s.Size+int64(r.RemainingBytes))
	}
	if err := out.Flush(); err != nil {
		return s, err
	}
	if s.Size%512 != etcdfile.HashSize {
		return s, hashError(fmt.Sprintf("sha256 checksum not found [bytes: %d]: the snapshot is incomplete", s.Size))
	}
	if string(sum.Sum(nil)) != string(tail) {
		return s, hashError("the snapshot was corrupted in transit: its sha256 does not match")
	}
	return s, nil
}

package etcdclient

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/etcdfile"
)

var (
	// ErrLagging means that a snapshot lacks writes that the cluster acknowledged before the snapshot was requested.
	ErrLagging = errors.New("the server lags behind its cluster")
	// ErrNoQuorum means that a server cannot find out its cluster's current revision.
	ErrNoQuorum = errors.New("the server may lack writes that its cluster has acknowledged")
)

// RevisionTimeout limits a read of the cluster's revision. If etcd has no leader, it returns an error before this timeout.
const RevisionTimeout = 30 * time.Second

// SaveOptions configures Save.
type SaveOptions struct {
	// LostQuorum accepts a server that lags behind its cluster, or cannot tell whether it does.
	LostQuorum bool
	Progress   func(done, total int64)
}

// Save is like Download, but fails if the snapshot lacks a write that the cluster has acknowledged before the call. A snapshot comes from
// one server, which may lag. So all calls on conn must reach the same server. The file must be open for reading too.
func Save(ctx context.Context, conn grpc.ClientConnInterface, file *os.File, o SaveOptions) (Snapshot, error) {
	if o.LostQuorum {
		return Download(AcceptOld(ctx), conn, file, o.Progress)
	}
	acknowledged, err := acknowledgedRevision(ctx, conn)
	if err != nil {
		return Snapshot{}, err
	}
	s, err := Download(ctx, conn, file, o.Progress)
	if err != nil {
		return s, err
	}
	f, err := etcdfile.FromFile(file, etcdfile.Options{SkipHash: true}) // Download has checked the sha256
	if err == nil && f.Meta().Revision < acknowledged {
		err = fmt.Errorf("%w: its snapshot has revision %d, but %d was acknowledged before: %s", ErrLagging, f.Meta().Revision, acknowledged, lagAdvice)
	}
	return s, err
}

const lagAdvice = "give the endpoint of another member, or accept what this one has with --lost-quorum"

// acknowledgedRevision returns the cluster's current revision, by a linearizable read. It sends the auth token in ctx, if there is one.
func acknowledgedRevision(ctx context.Context, cc grpc.ClientConnInterface) (int64, error) {
	ctx, cancel := WithCeiling(ctx, RevisionTimeout)
	defer cancel()
	resp, err := pb.NewKVClient(cc).Range(ctx, &pb.RangeRequest{Key: []byte("/")}) // kine accepts this key too
	if status.Code(err) == codes.PermissionDenied {
		return 0, fmt.Errorf("%s: only users with the role root may take snapshots", status.Convert(err).Message())
	}
	if err != nil {
		return 0, fmt.Errorf("%w (%s): %s", ErrNoQuorum, status.Convert(err).Message(), lagAdvice)
	}
	return resp.GetHeader().GetRevision(), nil
}

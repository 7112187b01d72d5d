package migrate

import (
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/etcdclient"
)

var (
	// ErrLagging means that a snapshot lacks writes that the cluster acknowledged before the snapshot was requested.
	ErrLagging = errors.New("the server lags behind its cluster")
	// ErrNoQuorum means that a server cannot find out its cluster's current revision.
	ErrNoQuorum = errors.New("the server may lack writes that its cluster has acknowledged")
)

// acknowledgedTimeout is the timeout for the read in Acknowledged. If etcd has no leader, it returns an error before this timeout.
const acknowledgedTimeout = 30 * time.Second

// Acknowledged returns the cluster's current revision, by a linearizable read. It sends the auth token in ctx, if there is one.
//
// Use the revision to detect a stale snapshot. A snapshot comes from one server, and that server may be behind the cluster.
// First call Acknowledged, then take the snapshot on the same connection, and then pass both revisions to [CheckRevision].
func Acknowledged(ctx context.Context, cc grpc.ClientConnInterface) (int64, error) {
	ctx, cancel := etcdclient.WithCeiling(ctx, acknowledgedTimeout)
	defer cancel()
	resp, err := pb.NewKVClient(cc).Range(ctx, &pb.RangeRequest{Key: []byte("/")}) // kine accepts this key too
	if status.Code(err) == codes.PermissionDenied {
		return 0, fmt.Errorf("%s: only users with the role root may take snapshots", status.Convert(err).Message())
	}
	if err != nil {
		return 0, fmt.Errorf("%w (%s): give the endpoint of another member, or accept what this one has with --lost-quorum", ErrNoQuorum, status.Convert(err).Message())
	}
	return resp.GetHeader().GetRevision(), nil
}

// CheckRevision returns ErrLagging if a snapshot's revision is below the acknowledged revision.
func CheckRevision(revision, acknowledged int64) error {
	if revision >= acknowledged {
		return nil
	}
	return fmt.Errorf("%w: its snapshot has revision %d, but %d was acknowledged before: give the endpoint of another member, or accept what this one has with --lost-quorum", ErrLagging, revision, acknowledged)
}

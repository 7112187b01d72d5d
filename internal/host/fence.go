package host

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/wait"
)

var errOutOfDate = status.Error(codes.Unavailable, "keelson: this host cannot read its list of stores in the database, so the outcome is unknown: try again")

var errWithdrawn = status.Error(codes.Unavailable, "keelson: the store was suspended, deleted or restored, so the outcome is unknown: connect again")

// fence guards the calls of one loaded store on Postgres. The other hosts stop waiting for a host that is cut off or paused, and may then
// restore the store into a new location. A write that this host acknowledged after that would go to the old data, and be lost.
type fence struct {
	*Host
	name, location string
}

// intercept checks after the call too, because the host may have been paused meanwhile.
func (f fence) intercept(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if !needsCatalog(req) {
		return next(ctx, req)
	}
	if err := f.check(ctx); err != nil {
		return nil, err
	}
	resp, err := next(ctx, req)
	if err == nil {
		err = f.check(ctx)
	}
	if err != nil {
		return nil, err
	}
	return resp, nil
}

// check returns an error unless a recent catalog lets the store serve. A call may outlive its closed connection.
func (f fence) check(ctx context.Context) error {
	if err := f.awaitCatalog(ctx); err != nil {
		return err
	}
	if s := f.Listing().Stores[f.name]; s == nil || !s.Serves() || s.Location != f.location {
		return errWithdrawn
	}
	return nil
}

// needsCatalog is false for the calls that a server answers from its own state, also while the database is away.
func needsCatalog(req any) bool {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return !r.Serializable
	case *pb.MemberListRequest:
		return r.Linearizable
	case *pb.StatusRequest:
		return false
	}
	return true
}

// catalogCheck is how often a waiting call checks whether the catalog was read.
const catalogCheck = 50 * time.Millisecond

// awaitCatalog waits until the host is up to date. By then it has closed the connections that the catalog no longer admits.
func (h *Host) awaitCatalog(ctx context.Context) error {
	if !h.outOfDate() {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, h.settings.requestTimeout)
	defer cancel()
	for h.outOfDate() {
		if !wait.Sleep(ctx, catalogCheck) {
			return errOutOfDate
		}
	}
	return nil
}

package etcdclient

import (
	"context"
	"errors"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
)

// refusing answers every call with an error.
type refusing struct {
	grpc.ClientConnInterface
	err error
}

func (r refusing) Invoke(context.Context, string, any, any, ...grpc.CallOption) error { return r.err }

// TestAcknowledgedRefused checks that a missing leader causes ErrNoQuorum, but a missing permission does not.
func TestAcknowledgedRefused(t *testing.T) {
	_, err := acknowledgedRevision(t.Context(), refusing{err: rpctypes.ErrGRPCPermissionDenied})
	if err == nil || errors.Is(err, ErrNoQuorum) || !strings.Contains(err.Error(), "permission denied: only users with the role root") {
		t.Errorf("without the right to read: %v", err)
	}
	if _, err := acknowledgedRevision(t.Context(), refusing{err: rpctypes.ErrGRPCNoLeader}); !errors.Is(err, ErrNoQuorum) {
		t.Errorf("without a leader: %v", err)
	}
}

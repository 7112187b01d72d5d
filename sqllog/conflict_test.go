package sqllog

import (
	"errors"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/memory"
)

// TestFalseConflict: if the log reports a conflict but its end has not moved, the request fails and is not retried.
func TestFalseConflict(t *testing.T) { bothWays(t, testFalseConflict) }

func testFalseConflict(t *testing.T, start starter) {
	s := start(t, memory.NewDatabase())
	s.log.Inject(memory.OpAppend, memory.Fault{Err: drivers.ErrConflict})
	if _, err := s.do(&pb.PutRequest{Key: []byte("k")}); !errors.Is(err, ErrStorage) {
		t.Errorf("put with a false conflict: got %v, want ErrStorage", err)
	}
	s.must(&pb.PutRequest{Key: []byte("k"), Value: []byte("v")})
	if got := s.get("k"); got != "v" {
		t.Errorf("afterwards k is %q", got)
	}
}

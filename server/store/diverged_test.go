package store

import (
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

func TestHoldings(t *testing.T) {
	empty := mvcc.NewIndex()
	if got := describeData(empty); !strings.Contains(got, "do not continue") {
		t.Errorf("an empty member says %q", got)
	}
	b, _ := mvcc.Evaluate(empty, mvcc.Env{}, []any{&pb.PutRequest{Key: []byte("k")}})
	if got := describeData(b.Index(drivers.End{Position: 1})); got != "This member has 1 key, at revision 2" {
		t.Errorf("a member with a key says %q", got)
	}
}

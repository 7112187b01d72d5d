package datacmd

import (
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog/mvcc"
)

func TestKubePrefixes(t *testing.T) {
	var puts []any
	for _, prefix := range []string{"/b", "/a", "/a/secrets", "/\x1b"} {
		puts = append(puts, &pb.PutRequest{Key: []byte(prefix + "/namespaces/kube-system")})
	}
	b, _ := mvcc.Evaluate(mvcc.NewIndex(), mvcc.Env{}, puts)
	if got := kubePrefixes(b.Index(b.End())); !slices.Equal(got, []string{"/a", "/b"}) {
		t.Errorf("got %q", got)
	}
}

package cli

import (
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func TestMembersURLsKeepTLS(t *testing.T) {
	c := memberClient{given: []string{"https://a:1"}}
	c.remember(&memberLink{members: []*pb.Member{{ClientURLs: []string{"https://a:1", "http://b:1", "https://b:2"}}}})
	if got := strings.Join(c.advertised, ","); got != "https://b:2" {
		t.Errorf("the command would also try %s", got)
	}
}

package cluster

import (
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/config"
)

func TestSharedName(t *testing.T) {
	members := []*pb.Member{{ID: 1, PeerURLs: []string{"http://10.0.0.1:2380"}}, {ID: 2, PeerURLs: []string{"http://10.0.0.2:2380"}}}
	for initial, want := range map[string]string{
		"a=http://10.0.0.1:2380,b=http://10.0.0.2:2380": "",
		"a=http://10.0.0.1:2380,a=http://10.0.0.2:2380": "The name a is there more than once",
		"a=http://10.0.0.1:2380,a=http://10.0.0.9:2380": "", // one member with two URLs
	} {
		opts, _, err := config.Load(config.Input{Args: []string{"--name=a", "--initial-cluster=" + initial}})
		if err != nil {
			t.Fatal(err)
		}
		urls, err := opts.Founders()
		if err != nil {
			t.Fatal(err)
		}
		if got := sharedName(urls, members); !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("sharedName for %s: got the wrong hint %q", initial, got)
		}
	}
}

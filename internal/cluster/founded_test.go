package cluster

import (
	"strings"
	"testing"

	"github.com/keelson-io/keelson/server/config"
)

// The cluster ID is random if the cluster token and the peer URLs have their defaults. Otherwise it follows etcd's formula.
func TestClusterIDOfSingleServer(t *testing.T) {
	ids := func(args ...string) (cluster, member uint64) {
		t.Helper()
		opts, _, err := config.Load(config.Input{Args: args})
		if err != nil {
			t.Fatal(err)
		}
		m, err := founder(t.Context(), new(FlagsOf(&opts)))
		if err != nil {
			t.Fatal(err)
		}
		return m.Cluster, m.Member
	}
	const etcds, etcdsMember = 0xcdf818194e3a8c32, 0x8e9e05c52164694d
	one, member := ids()
	other, _ := ids("--name=other")
	if one == other || one == etcds || other == etcds || member != etcdsMember {
		t.Errorf("got cluster IDs %x and %x, member ID %x; want random cluster IDs and etcd's member ID", one, other, member)
	}
	for _, flag := range []string{"--initial-cluster-token=mine", "--initial-advertise-peer-urls=http://10.0.0.1:2380 --initial-cluster=default=http://10.0.0.1:2380"} {
		one, _ := ids(strings.Fields(flag)...)
		again, _ := ids(strings.Fields(flag)...)
		if one != again || one == etcds {
			t.Errorf("%s: got cluster IDs %x and %x, want them equal and different from etcd's default", flag, one, again)
		}
	}
}

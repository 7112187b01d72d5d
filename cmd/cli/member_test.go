package cli

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

func TestMemberUsage(t *testing.T) {
	for args, says := range map[string]string{
		"member resise":                    "Did you mean 'keelson member resize'?",
		"help recover":                     "Did you mean 'keelson member recover'?",
		"member update":                    "etcdctl member update",
		"member resize":                    "N is missing",
		"member resize 0":                  "from 1 to 32",
		"member resize 33":                 "from 1 to 32",
		"member resize 3 --timeout=0s":     "more than 0",
		"member resize 3 --endpoints=x://": "--endpoints:",
		"member recover":                   "ETCD_DATA_DIR",
		"member remove ":                   "MEMBER is missing",
		"member remove a b":                "one member at a time",
		"member add a":                     "--peer-urls is missing",
		"member add a=b --peer-urls=u":     "cannot be used in --initial-cluster",
		"member list --user=u --password=p --password-file=f": "exclude each other",
	} {
		if got := run(t, nil, strings.Split(args, " ")...); got.code != 2 || !strings.Contains(got.stderr, says) {
			t.Errorf("%s: got %+v, want %q", args, got, says)
		}
	}
}

func TestMemberByNameOrID(t *testing.T) {
	members := []*pb.Member{{ID: 0xa, Name: "b"}, {ID: 0xb, Name: "twin"}, {ID: 0xc, Name: "twin"}, {ID: 0xd}, {ID: 0xe, Name: "e"}, {ID: 0x10, Name: "f"}}
	for args, c := range map[string]struct {
		removed []uint64
		says    string
	}{
		"f":      {[]uint64{0x10}, "removed the member f (10)\n"},
		"10":     {[]uint64{0x10}, "removed the member f (10)\n"},
		"0D":     {[]uint64{0xd}, "removed the member d\n"},
		"e":      {[]uint64{0xe}, "removed the member e (e)\n"},
		"b --id": {[]uint64{0xb}, "removed the member twin (b)\n"},
		"b":      {nil, "matches 2 members. Give one of their IDs, with --id:\n  b (a) at \n  twin (b) at \n"},
		"twin":   {nil, "matches 2 members"},
		"f --id": {nil, "no member has the ID"},
		"twi":    {nil, "no member has the name or the ID"},
	} {
		s := &scriptedMember{members: members}
		got := run(t, nil, strings.Fields("member remove --dial-timeout=1m --endpoints="+s.serve(t)+" "+args)...)
		if _, removed := s.seen(); !slices.Equal(removed, c.removed) || (got.code == 0) != (removed != nil) || !strings.HasSuffix(got.stdout, c.says) && !strings.Contains(got.stderr, c.says) {
			t.Errorf("%s: got %+v and removed %x, want %+v", args, got, removed, c)
		}
	}
}

func TestMembersWithAWantedSize(t *testing.T) {
	s := &scriptedMember{
		members: []*pb.Member{
			{ID: 2, Name: "x\x1b", PeerURLs: []string{"p2"}, IsLearner: true},
			{ID: 1, Name: "a", PeerURLs: []string{"p1"}, ClientURLs: []string{"c1", "c2"}},
		},
		script: []any{&sizepb.ClusterSize{Wanted: 2, Voters: 1, Founding: true, Missing: []string{"b"}, Leaving: []string{"x\x1b"}, Obstacle: "start b"}},
	}
	environ := []string{"ETCDCTL_ENDPOINTS=" + s.serve(t), "ETCDCTL_DIAL_TIMEOUT=1m"}
	for args, want := range map[string]string{
		"list": `NAME     ID  ROLE     PEER URLS  CLIENT URLS
a        1   leader   p1         c1,c2
"x\x1b"  2   learner  p2         -

the wanted size is 2, and 1 member votes
the cluster is still bootstrapping, and serves no clients until it has the wanted size
missing: b. Start each one that does not run, and it joins by itself
leaving: "x\x1b"
the cluster cannot shrink now: start b
`,
		"list --json": `{"cluster_id":"7","leader":"1","members":[{"client_urls":["c1","c2"],"id":"1","name":"a","peer_urls":["p1"],"role":"leader"},` +
			`{"client_urls":[],"id":"2","name":"x\u001b","peer_urls":["p2"],"role":"learner"}],` +
			`"size":{"founding":true,"leaving":["x\u001b"],"missing":["b"],"obstacle":"start b","voters":1,"wanted":2}}` + "\n",
		"remove 2": `removed the member "x\x1b" (2)` + "\n",
		"remove a": "removed the member a (1)\nthe wanted size stays 2. If its server runs and is among the first 2 of --peers, it rejoins. " +
			"To shrink the cluster, use keelson member resize, or keelson member evict if it was set up with keelson init\n",
	} {
		if got := run(t, environ, strings.Fields("member "+args)...); got != (output{0, want, ""}) {
			t.Errorf("%s: got %+v, want\n%s", args, got, want)
		}
	}
	if got := run(t, environ, "member", "add", "c", "--peer-urls=p3"); got.code != 1 || !strings.Contains(got.stderr, "keelson member resize") {
		t.Errorf("add: got %+v", got)
	}
}

// TestMemberCommands grows a real server to two members, with authentication on, and then takes their leader away.
func TestMemberCommands(t *testing.T) {
	t.Parallel()
	m := nt.NewMembers(t, 2)
	first, _ := m.First(1).StartOne(t, 0)
	nt.AwaitReady(t, first)
	nt.Users(t, m.Clients[0], "ann")
	environ := []string{"ETCDCTL_ENDPOINTS=" + m.Clients[1] + "," + m.Clients[0], "ETCDCTL_DIAL_TIMEOUT=1m", "ETCDCTL_PASSWORD=wrong"}
	root := " --user=root --password-file=" + tempFile(t, []byte("root\r\n"))
	member := func(args string) output { return run(t, environ, strings.Fields("member "+args)...) }
	expect := func(args string, code int, pattern string) {
		t.Helper()
		if got := member(args); got.code != code || !regexp.MustCompile(pattern).MatchString(got.stdout+got.stderr) {
			t.Fatalf("%s: got %+v, want the code %d and %s", args, got, code, pattern)
		}
	}
	// eventually repeats a command that an election may disturb.
	eventually := func(args, pattern string) {
		t.Helper()
		await.Until(t, fmt.Sprintf("%q to print %s", args, pattern), func() bool {
			got := member(args)
			return regexp.MustCompile(pattern).MatchString(got.stdout + got.stderr)
		})
	}
	byVariables := []string{environ[0], environ[1], "ETCDCTL_USER=ann", "ETCDCTL_PASSWORD_FILE=" + tempFile(t, []byte("ann\n"))}
	for _, args := range []string{"member list", "member list --user=root --password=root"} {
		if got := run(t, byVariables, strings.Fields(args)...); got.code != 0 {
			t.Errorf("%s with ETCDCTL_PASSWORD_FILE: got %+v", args, got)
		}
	}
	expect("resize 1", 1, "authentication is on")
	expect("resize 1 --user=root", 1, "invalid user ID or password")
	expect("resize 1 --user=ann --password=ann", 1, "role root")
	expect("resize 1"+root, 1, "without --peers")
	expect("add n0 --peer-urls="+m.Peers[1]+root, 1, "has this name")
	expect("promote n0"+root, 1, "is already a voting member")
	expect("add n1 --learner --peer-urls="+m.Peers[1]+root, 0, `^Member \w+ added as learner to cluster \w+\n\nETCD_NAME="n1"\n`+
		`ETCD_INITIAL_CLUSTER="(,?n0=`+m.Peers[0]+`|,?n1=`+m.Peers[1]+`){2}"\nETCD_INITIAL_ADVERTISE_PEER_URLS="`+m.Peers[1]+`"\nETCD_INITIAL_CLUSTER_STATE="existing"\n$`)
	expect("list --user=ann --password=ann", 0, `\n\(not started\) +\w+ +learner .*\nn0 +\w+ +leader .*\n$`)

	second := nt.Must[*nt.Node](t)(m.Open(t, 1, config.ClusterStateExisting))
	stop := nt.Run(t, second)
	eventually("list --endpoints="+m.Clients[1]+root, m.Clients[1]+"\n") // a learner answers
	eventually("promote n1"+root, "promoted the member n1|is already a voting member")
	stop()
	await.Until(t, "the first member to lose its leader", func() bool { return first.Group.LeaderID() == 0 })
	expect("list"+root, 1, "nobody can log in, because the cluster has no leader")
}

func TestMemberListWithoutLeader(t *testing.T) {
	s := &scriptedMember{leaderless: true, members: []*pb.Member{{ID: 1, Name: "a"}}}
	environ := []string{"ETCDCTL_ENDPOINTS=" + s.serve(t), "ETCDCTL_DIAL_TIMEOUT=1m"}
	if got := run(t, environ, "member", "list"); got.code != 0 || !strings.Contains(got.stdout, "voter") || !strings.Contains(got.stderr, "has no leader") {
		t.Errorf("list: got %+v", got)
	}
	if got := run(t, environ, "member", "remove", "a"); got.code != 1 || !strings.Contains(got.stderr, "has no leader") {
		t.Errorf("remove: got %+v", got)
	}
}

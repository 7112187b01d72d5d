//go:build peers

package membership

import (
	"context"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/child"
)

func peer(t *testing.T, name string) string {
	path, err := filepath.Abs("../../.build/bin/" + name)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(path); err != nil {
		t.Fatalf("%v (make peers builds it)", err)
	}
	return path
}

type started struct {
	Member  string `json:"local-member-id"`
	Cluster string `json:"cluster-id"`
	Address string `json:"address"`
	Msg     string `json:"msg"`
}

// start runs a real etcd until the test ends. It returns the first log line that satisfies the given condition.
func start(t *testing.T, want func(started) bool, args ...string) started {
	args = append(args, "--data-dir", t.TempDir(), "--listen-client-urls", "http://127.0.0.1:0", "--advertise-client-urls", "http://127.0.0.1:1")
	etcd := child.Run(t, exec.Command(peer(t, "etcd"), args...))
	ctx, cancel := context.WithTimeout(t.Context(), await.Limit)
	defer cancel()
	var line started
	err := etcd.Await(ctx, "a line of etcd's log", func(context.Context) error {
		for text := range strings.Lines(etcd.Output()) {
			line = started{}
			if json.Unmarshal([]byte(text), &line) == nil && want(line) {
				return nil
			}
		}
		return errors.New("no line matches")
	})
	if err != nil {
		t.Fatal(err)
	}
	return line
}

// TestEtcdSaysSo checks the table of IDs against a real etcd.
func TestEtcdSaysSo(t *testing.T) {
	for _, f := range foundings() {
		t.Run(f.name+" "+f.cluster+" "+f.token, func(t *testing.T) {
			got := start(t, func(s started) bool { return s.Cluster != "" && s.Member != "" }, "--name", f.name,
				"--initial-cluster", f.cluster, "--initial-cluster-token", f.token,
				"--initial-advertise-peer-urls", f.urls(), "--listen-peer-urls", "http://127.0.0.1:0")
			if got.Member != f.member || got.Cluster != f.id {
				t.Errorf("etcd says member %q and cluster %q, the table %q and %q", got.Member, got.Cluster, f.member, f.id)
			}
		})
	}
}

// TestEtcdAddsAMember adds a member to a real etcd. The member's ID must match AddedMemberID for some second during the call.
func TestEtcdAddsAMember(t *testing.T) {
	ready := start(t, func(s started) bool { return strings.HasPrefix(s.Msg, "serving client traffic") }, "--listen-peer-urls", "http://127.0.0.1:0")
	before := time.Now()
	out, err := exec.CommandContext(t.Context(), peer(t, "etcdctl"), "--endpoints", ready.Address, "-w", "json",
		"member", "add", "new", "--peer-urls", "http://127.0.0.1:5,http://127.0.0.1:4", "--learner").Output()
	if err != nil {
		t.Fatalf("etcdctl member add failed: %v: %s", err, out)
	}
	var added struct {
		Member struct {
			ID uint64
		} `json:"member"`
	}
	if err := json.Unmarshal(out, &added); err != nil {
		t.Fatal(err)
	}
	for at := before; at.Unix() <= time.Now().Unix(); at = at.Add(time.Second) {
		if uint64(AddedMemberID([]string{"http://127.0.0.1:4", "http://127.0.0.1:5"}, at)) == added.Member.ID {
			return
		}
	}
	t.Errorf("etcd gave the id %s", strconv.FormatUint(added.Member.ID, 16))
}

func (f founding) urls() string {
	i := slices.IndexFunc(f.founders(), func(m Founder) bool { return m.Name == f.name })
	return strings.Join(f.founders()[i].PeerURLs, ",")
}

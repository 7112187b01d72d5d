package snapshot

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/await"
	"github.com/keelson-io/keelson/test/child"
	"github.com/keelson-io/keelson/test/conformance/launch"
)

// memberConfig holds the directory and the flags of one member.
type memberConfig struct {
	t         *testing.T
	name, dir string
	flags     []string
}

func threeMembers(t *testing.T) (all []*memberConfig) {
	t.Helper()
	var pairs []string
	urls := addresses(t, 3)
	for i, u := range urls {
		pairs = append(pairs, fmt.Sprintf("m%d=%s", i, u))
	}
	for i, u := range urls {
		all = append(all, &memberConfig{t, fmt.Sprint("m", i), t.TempDir(), []string{"--initial-cluster=" + strings.Join(pairs, ","), "--initial-advertise-peer-urls=" + u, "--listen-peer-urls=" + u}})
	}
	return all
}

// restore replaces the member's data with a snapshot.
func (o *memberConfig) restore(path string, more ...string) {
	o.t.Helper()
	data := filepath.Join(o.dir, "data")
	if err := os.RemoveAll(data); err != nil {
		o.t.Fatal(err)
	}
	run(o.t, "keelson", append([]string{"snapshot", "restore", path, "--data-dir", data, "--name", o.name, o.flags[0], o.flags[1]}, more...)...)
}

// startTogether starts members concurrently, because a member becomes ready only when the others are running.
func startTogether(t *testing.T, some ...*memberConfig) (members []*server) {
	t.Helper()
	processes, errs := make([]*launch.Process, len(some)), make(chan error)
	for i, o := range some {
		go func() {
			var err error
			processes[i], err = launch.Start(t.Context(), launch.Options{Binary: tool(t, "keelson"), Dir: o.dir, Name: o.name, Flags: o.flags})
			errs <- err
		}()
	}
	for range some {
		if err := <-errs; err != nil {
			t.Fatal(err)
		}
	}
	for _, p := range processes {
		members = append(members, connect(t, p))
	}
	return members
}

// checkRejected starts a member that the cluster must reject. It waits for the given text in the logs of this member
// and of the listed servers, then kills the member.
func (o *memberConfig) checkRejected(what string, others ...*server) {
	o.t.Helper()
	p := child.Run(o.t, exec.Command(tool(o.t, "keelson"), append([]string{
		"--name", o.name, "--data-dir", filepath.Join(o.dir, "data"), "--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:1",
	}, o.flags...)...))
	defer p.Kill()
	ctx, cancel := context.WithTimeout(o.t.Context(), await.Limit)
	defer cancel()
	if err := p.AwaitLog(ctx, what); err != nil {
		o.t.Errorf("%s: %v", o.name, err)
		return
	}
	for _, s := range others {
		await.Until(o.t, "the other members to say "+what, func() bool { return strings.Contains(s.LogTail(), what) })
	}
}

const (
	elsewhere = "was restored from another snapshot than this member"
	before    = "has already been bootstrapped"
)

// TestMismatchedRestore checks that a restored cluster and a member with different data reject each other. The cluster must keep serving.
// The test tries a member restored from another snapshot, a member restored with other flags, and a member with no data.
// The cluster must also reject a member that is restored again after it has already run in the cluster.
func TestMismatchedRestore(t *testing.T) {
	original, from := filledEtcd(t, 91)
	saved := original.save()
	original.txn(put("later", []byte("v"), 0))
	later := original.save()
	all := threeMembers(t)
	all[0].restore(saved)
	all[1].restore(saved)
	all[2].restore(later)
	members := startTogether(t, all[0], all[1])
	all[2].checkRejected(elsewhere, members...)
	all[2].restore(saved, "--bump-revision", "1000", "--mark-compacted")
	all[2].checkRejected(elsewhere)
	if err := os.RemoveAll(filepath.Join(all[2].dir, "data")); err != nil {
		t.Fatal(err)
	}
	all[2].checkRejected(elsewhere)
	for i, m := range members {
		if r, err := m.Range(t.Context(), &pb.RangeRequest{Key: []byte("later")}); err != nil || r.Count > 0 {
			t.Errorf("m%d returned %v, error %v; want no key from the later snapshot", i, r, err)
		}
	}
	all[2].restore(saved)
	third := startTogether(t, all[2])[0]
	third.awaitSameRevision(members[0])
	checkSame(t, third, members[1], from)

	if err := third.Kill(); err != nil {
		t.Fatal(err)
	}
	all[2].restore(saved)
	all[2].checkRejected(before)
}

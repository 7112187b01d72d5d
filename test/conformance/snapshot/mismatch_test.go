package snapshot

import (
	"context"
	"os"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// restoreMember replaces a member's data with a snapshot.
func restoreMember(t *testing.T, m *launch.Server, path string, more ...string) {
	t.Helper()
	if err := os.RemoveAll(m.DataDir); err != nil {
		t.Fatal(err)
	}
	run(t, "keelson", slices.Concat([]string{"snapshot", "restore", path}, m.RestoreFlags(), more)...)
}

// checkRejected starts a member that the cluster must reject. It waits for the given text in the logs of this member
// and of the listed servers, then kills the member.
func checkRejected(t *testing.T, p *launch.Server, what string, others ...*server) {
	t.Helper()
	if err := p.Launch(); err != nil {
		t.Fatal(err)
	}
	defer p.Kill()
	ctx, cancel := context.WithTimeout(t.Context(), await.Limit)
	defer cancel()
	if err := p.AwaitLog(ctx, what); err != nil {
		t.Errorf("%s: %v", p.Name, err)
		return
	}
	for _, s := range others {
		await.Until(t, "the other members to say "+what, func() bool { return strings.Contains(s.LogTail(), what) })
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
	all := launch.PrepareCluster(t, 3, launch.Options{})
	restoreMember(t, all[0], saved)
	restoreMember(t, all[1], saved)
	restoreMember(t, all[2], later)
	members := startTogether(t, all[0], all[1])
	checkRejected(t, all[2], elsewhere, members...)
	restoreMember(t, all[2], saved, "--bump-revision", "1000", "--mark-compacted")
	checkRejected(t, all[2], elsewhere)
	if err := os.RemoveAll(all[2].DataDir); err != nil {
		t.Fatal(err)
	}
	checkRejected(t, all[2], elsewhere)
	for i, m := range members {
		if r, err := m.Range(t.Context(), &pb.RangeRequest{Key: []byte("later")}); err != nil || r.Count > 0 {
			t.Errorf("m%d returned %v, error %v; want no key from the later snapshot", i, r, err)
		}
	}
	restoreMember(t, all[2], saved)
	third := startTogether(t, all[2])[0]
	third.awaitSameRevision(members[0])
	checkSame(t, third, members[1], from)

	if err := third.Kill(); err != nil {
		t.Fatal(err)
	}
	restoreMember(t, all[2], saved)
	checkRejected(t, all[2], before)
}

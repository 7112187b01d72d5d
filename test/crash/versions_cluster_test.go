//go:build released

package crash

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/launch"
)

// newCluster prepares three members.
func newCluster(t *testing.T, flags ...string) (members []*server) {
	for _, s := range launch.PrepareCluster(t, 3, launch.Options{Binary: *serverName, Flags: flags, StopTimeout: waitTimeout}) {
		members = append(members, &server{s})
	}
	return members
}

// joiner is a server that was added to a cluster.
type joiner struct {
	*server
	id uint64
}

// join adds a learner by way of a member, and launches it. An empty binary stands for this version.
func join(t *testing.T, member *server, name, binary string) joiner {
	t.Helper()
	j := joiner{server: newServer(t, t.TempDir(), "--name="+name, "--initial-cluster-state=existing")}
	if binary != "" {
		j.Binary = binary
	}
	ctx, client := connect(t, member)
	var peers []string
	await.Until(t, "the new member", func() bool {
		// The call is refused while a member has not been connected for long. The list shows whether any call has worked.
		_, _ = client.MemberAddAsLearner(ctx, []string{j.PeerURL})
		list, err := client.MemberList(ctx)
		if err != nil {
			return false
		}
		peers = nil
		for _, m := range list.Members {
			if m.PeerURLs[0] == j.PeerURL {
				j.id, m.Name = m.ID, name
			}
			peers = append(peers, m.Name+"="+m.PeerURLs[0])
		}
		return j.id != 0
	})
	j.InitialCluster = strings.Join(peers, ",")
	assert.OK(t, j.Launch())
	return j
}

// change repeats a change of the members until the member's list has the given number of voters, and no learner.
func change(t *testing.T, member *server, voters int, do func(context.Context, *clientv3.Client)) {
	t.Helper()
	ctx, client := connect(t, member)
	await.Until(t, "the change of the members", func() bool {
		do(ctx, client)
		list, err := client.MemberList(ctx)
		if err != nil {
			return false
		}
		for _, m := range list.Members {
			if m.IsLearner {
				return false
			}
		}
		return len(list.Members) == voters
	})
}

func (j joiner) promote(t *testing.T, member *server, voters int) {
	t.Helper()
	change(t, member, voters, func(ctx context.Context, c *clientv3.Client) { _, _ = c.MemberPromote(ctx, j.id) })
	// A member that is stopped before it has learned of its promotion starts as a learner, and refuses linearizable reads.
	ctx, client := connect(t, j.server)
	await.Until(t, "the promotion on the new member", func() bool {
		status, err := client.Status(ctx, j.Endpoint)
		return err == nil && !status.IsLearner
	})
}

func (j joiner) remove(t *testing.T, member *server, voters int) {
	t.Helper()
	change(t, member, voters, func(ctx context.Context, c *clientv3.Client) { _, _ = c.MemberRemove(ctx, j.id) })
	assert.OK(t, j.Kill())
}

func awaitLine(t *testing.T, s *server, text string) {
	t.Helper()
	await.Until(t, "the log line "+text, func() bool {
		logged, err := os.ReadFile(s.Log)
		assert.OK(t, err)
		return strings.Contains(string(logged), text)
	})
}

// awaitCopy waits until a new member has fetched a copy, and has the expected keys.
func (e expected) awaitCopy(t *testing.T, s *server) {
	t.Helper()
	awaitLine(t, s, "fetching a copy of the database")
	awaitLine(t, s, launch.ReadyLine)
	ctx, client := connect(t, s)
	await.Until(t, "the keys of the copy", func() bool { return e.compare(ctx, client, clientv3.WithSerializable()) == nil })
}

// keepWriting writes new keys through all members, until the returned function is called. That function checks that each member has
// each acknowledged key.
func keepWriting(t *testing.T, members []*server) (acks *atomic.Int64, check func()) {
	acks = new(atomic.Int64)
	ctx, stop := context.WithCancel(t.Context())
	var writers sync.WaitGroup
	var acknowledged sync.Map
	for i, s := range members {
		_, client := connect(t, s)
		writers.Go(func() {
			for n, pace := 0, time.Tick(5*time.Millisecond); ctx.Err() == nil; n++ {
				key := fmt.Sprintf("load/%d/%d", i, n)
				if _, err := client.Put(ctx, key, key); err == nil {
					acknowledged.Store(key, true)
					acks.Add(1)
				}
				<-pace
			}
		})
	}
	t.Cleanup(writers.Wait)
	return acks, func() {
		t.Helper()
		stop()
		writers.Wait()
		for _, s := range members {
			ctx, client := connect(t, s)
			resp, err := client.Get(ctx, "load/", clientv3.WithPrefix())
			assert.OK(t, err)
			has := map[any]bool{}
			for _, kv := range resp.Kvs {
				has[string(kv.Key)] = string(kv.Key) == string(kv.Value)
			}
			for key := range acknowledged.Range {
				if !has[key] {
					t.Fatalf("%s has lost %s", s.Endpoint, key)
				}
			}
		}
	}
}

// TestVersionsHeal changes a byte on one of three members. That member got the value in a copy, so its Raft log cannot help. Only the
// member of the released version can, because the third is stopped.
func TestVersionsHeal(t *testing.T) {
	t.Parallel()
	old, e := newServer(t, t.TempDir(), "--strict-reconfig-check=false"), expected{}
	old.Binary = *released
	assert.OK(t, old.Start(t.Context()))
	e.write(t, old, 10, "old")
	var second, last joiner
	for voters := 2; voters <= 3; voters++ {
		second, last = last, join(t, old, fmt.Sprint("m", voters), "")
		e.awaitCopy(t, last.server)
		last.promote(t, old, voters)
	}
	assert.OK(t, last.terminate())
	assert.OK(t, second.terminate())
	spoil(t, last.server)
	if out, err := last.tool(t, "check").CombinedOutput(); err == nil {
		t.Fatalf("keelson check does not notice the changed byte:\n%s", out)
	}
	e.serve(t, last.server)
	assert.OK(t, last.terminate())
	assert.OK(t, checkStore(t.Context(), last.server))
}

// TestVersionsCopyOfDamage damages a value that nobody can heal. A member of either version joins, and knows that the value is damaged.
func TestVersionsCopyOfDamage(t *testing.T) {
	t.Parallel()
	s, e := newServer(t, t.TempDir(), "--strict-reconfig-check=false"), expected{}
	assert.OK(t, s.Start(t.Context()))
	e.write(t, s, 10, "new")
	j := join(t, s, "first", "") // the copy moves the marker, so the Raft log no longer heals the value
	e.awaitCopy(t, j.server)
	j.remove(t, s, 1)
	assert.OK(t, s.terminate())
	spoil(t, s)
	assert.OK(t, s.Start(t.Context()))

	j = join(t, s, "old", *released)
	e.awaitDamagedCopy(t, j.server)
	j.remove(t, s, 1)

	e.awaitDamagedCopy(t, join(t, s, "new", "").server)
}

// awaitDamagedCopy waits until a new member serves, and checks that it knows the value precious to be damaged.
func (e expected) awaitDamagedCopy(t *testing.T, s *server) {
	t.Helper()
	awaitLine(t, s, launch.ReadyLine)
	ctx, client := connect(t, s)
	if resp, err := client.Get(ctx, "/precious", clientv3.WithSerializable()); status.Code(err) != codes.DataLoss {
		t.Errorf("the damaged value is read as %v, %v", resp, err)
	}
	if resp, err := client.Get(ctx, "/0", clientv3.WithSerializable()); err != nil || len(resp.Kvs) != 1 || string(resp.Kvs[0].Value) != e["/0"] {
		t.Errorf("a sound value is read as %v, %v", resp, err)
	}
}

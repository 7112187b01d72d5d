package standby

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strings"
	"sync"
	"testing"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// The TTLs of leases, in seconds.
const (
	shortTTL = 2 // etcd's minimum
	longTTL  = 3600
)

// cases has the slowest first.
var cases = []struct {
	name string
	run  func(*testing.T, etcd)
}{
	{"expiry", testExpiry},
	{"etcd's alarm stops expiry", testAlarmStopsExpiry},
	{"cutover under load", testCutoverUnderLoad},
	{"slow download", testSlowDownload},
	{"member down", testMemberDown},
	{"settings", testSettings},
	{"large backlog", testLargeBacklog},
	{"copy", testCopy},
	{"follow", testFollow},
	{"behind a compaction", testBehindCompaction},
	{"direct client", testDirectClient},
	{"restored", func(t *testing.T, e etcd) { testRestored(t, e) }},
	{"restored with a higher revision", func(t *testing.T, e etcd) { testRestored(t, e, "--bump-revision=1000000", "--mark-compacted") }},
	{"accept loss", testAcceptLoss},
	{"authentication", testAuthentication},
	{"etcd's alarm refuses writes", testAlarmRefusesWrites},
	{"etcd's watch keeps a revision whole", testWatchKeepsRevisionWhole},
}

// runCases runs more cases at once than t.Parallel would on two cores, because they wait more than they compute.
func runCases(t *testing.T, e etcd) {
	var running sync.WaitGroup
	slots := make(chan struct{}, 7)
	for _, c := range cases {
		slots <- struct{}{}
		running.Go(func() {
			defer func() { <-slots }()
			t.Run(c.name, func(t *testing.T) { c.run(t, e) })
		})
	}
	running.Wait()
}

func TestEtcd(t *testing.T) {
	t.Parallel()
	runCases(t, ".")
}

func TestOldSourceEtcd(t *testing.T) {
	for _, e := range []etcd{"etcd35", "etcd36"} {
		t.Run(string(e), func(t *testing.T) { runCases(t, e) })
	}
}

// writeHistory makes each kind of revision under a prefix, and leaves leases with and without keys.
func writeHistory(s *server, prefix string) {
	s.t.Helper()
	for i := range 3 {
		s.put(prefix+"updated", fmt.Sprint(i))
	}
	s.put(prefix+"empty", "")
	s.put(prefix+"\x00\xff", strings.Repeat("large", 20_000))
	s.put(prefix+"again", "first")
	s.deletePrefix(prefix + "again")
	s.put(prefix+"again", "second")
	_, err := s.client.Txn(limited(s.t)).Then(
		clientv3.OpPut(prefix+"z", "before a"), clientv3.OpDelete(prefix+"empty"), clientv3.OpPut(prefix+"a", "after z"),
	).Commit()
	assert.OK(s.t, err)

	s.putMany(prefix+"many/", 1200)
	s.deletePrefix(prefix + "many/")

	kept, left, revoked := s.grant(longTTL), s.grant(longTTL+1), s.grant(longTTL+2)
	s.grant(longTTL + 3)
	s.putMany(prefix+"revoked/", 200, clientv3.WithLease(revoked))
	s.revoke(revoked)
	s.put(prefix+"leased", "", clientv3.WithLease(kept))
	s.put(prefix+"moved", "", clientv3.WithLease(left))
	s.put(prefix+"moved", "", clientv3.WithLease(kept))
}

// checkTakeover cuts over. The new owner must have the source's leases, and its history since a compaction.
func checkTakeover(t *testing.T, standby, source *server, compacted int64) {
	t.Helper()
	standby.cutover(ignoreClients)
	checkSameHistory(t, standby, source, compacted)
	if _, err := standby.client.Get(limited(t), "none", clientv3.WithRev(compacted-1)); !errors.Is(err, rpctypes.ErrCompacted) {
		t.Errorf("a read before the compaction returned %v, want %v", err, rpctypes.ErrCompacted)
	}
	if got, want := standby.leases(), source.leases(); !maps.Equal(got, want) {
		t.Errorf("the leases are\n%v, want\n%v", got, want)
	}
	if got, want := standby.put("next", ""), source.revision()+1; got != want {
		t.Errorf("the owner's first write has revision %d, want %d", got, want)
	}
}

// The snapshot brings the history, and the leases.
func testCopy(t *testing.T, e etcd) {
	source := e.start(t)
	writeHistory(source, "compacted/")
	compacted := source.revision()
	writeHistory(source, "kept/")
	source.compact(compacted)
	standby := startStandby(t, source)
	standby.awaitEqualHash(source)
	checkTakeover(t, standby, source, compacted)
}

// The standby of an empty source gets everything by following, whichever server the clients use.
func testFollow(t *testing.T, e etcd) {
	source := e.start(t)
	standby := startStandby(t, source)
	writeHistory(source, "direct/")
	standby.awaitEqualHash(source)

	source.deletePrefix("direct/updated")
	compacted := source.revision() // a delete at the compacted revision is a special case in etcd
	writeHistory(standby, "passed/")
	source.compact(compacted)
	standby.awaitEqualHash(source)

	// No event shows these.
	ended := source.grant(longTTL)
	source.put("detached", "", clientv3.WithLease(ended))
	source.put("detached", "")
	standby.awaitCopy(source)
	source.revoke(ended)
	source.grant(longTTL)
	checkTakeover(t, standby, source, compacted)
}

// Only the source ends leases until the cutover, and only the standby afterwards.
func testExpiry(t *testing.T, e etcd) {
	const ttl = 5 // outlasts the stalls of a busy machine
	source := e.start(t)
	renewed := source.grant(ttl)
	source.put("renewed", "", clientv3.WithLease(renewed))
	renewing, stopRenewing := context.WithCancel(t.Context())
	defer stopRenewing()
	_, err := source.client.KeepAlive(renewing, renewed)
	assert.OK(t, err)
	standby := startStandby(t, source)

	// The standby sees no renewal. When this lease expires, the first one is overdue by the standby's clock.
	source.put("expires", "", clientv3.WithLease(source.grant(ttl+1)))
	await.Until(t, "the expiry at the source", func() bool { return source.get("expires").Count == 0 })
	source.put("later", "")
	standby.awaitEqualHash(source)

	standby.cutover(ignoreClients)
	stopRenewing()
	last := source.revision()
	if standby.get("renewed", clientv3.WithRev(last)).Count != 1 {
		t.Error("the key of the renewed lease is gone")
	}
	await.Until(t, "the expiry at the new owner", func() bool { return standby.get("renewed").Count == 0 })
	if got := source.revision(); got != last {
		t.Errorf("the fenced source went from revision %d to %d", last, got)
	}
}

// A standby that has missed compacted revisions copies again.
func testBehindCompaction(t *testing.T, e etcd) {
	source := e.start(t)
	writeHistory(source, "old/")
	ended := source.grant(longTTL)
	source.put("ended", "", clientv3.WithLease(ended))
	standby := startStandby(t, source)
	old := standby.state().Revision
	assert.OK(t, standby.Kill())

	source.deletePrefix("old/a")
	source.revoke(ended)
	writeHistory(source, "missed/")
	compacted := source.revision()
	writeHistory(source, "new/")
	source.compact(compacted)
	last := source.revision()

	standby.start()
	await.Until(t, "the new copy", func() bool {
		got := standby.state().Revision
		if got != old && got < compacted {
			t.Fatalf("the copy has revision %d, want the old %d or at least %d", got, old, compacted)
		}
		return got == last
	})
	source.put("followed", "")
	standby.awaitEqualHash(source)
	checkTakeover(t, standby, source, compacted)
}

// A client that only watches the source prevents a cutover. So does one that only writes.
func testDirectClient(t *testing.T, e etcd) {
	source := e.start(t)
	standby := startStandby(t, source)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	await.Value(t, "the watch", source.client.Watch(ctx, "watched", clientv3.WithCreatedNotify()))
	standby.checkRefused(ignoreClients)
	cancel()

	source.put("/written/directly", "")
	standby.checkRefused("/written/directly")
	source.put("unfenced", "")
}

// The fence cannot be proved at a member that is down.
func testMemberDown(t *testing.T, e etcd) {
	members := e.startCluster(t)
	leader, follower := members[0], members[2]
	standby := startStandby(t, members...)
	assert.OK(t, follower.Kill())
	standby.checkRefused(follower.Name, ignoreClients)
	leader.put("unfenced", "")

	follower.start()
	standby.awaitCutover(ignoreClients)
	for _, m := range members {
		assert.OK(t, m.fenced(limited(t)))
	}
}

// A source that goes back to a snapshot stops the copy, even if it has passed the copy's revision when the standby sees it again.
func testRestored(t *testing.T, e etcd, restoreFlags ...string) {
	source := e.start(t)
	source.put("saved", "")
	snapshot := source.snapshot()
	standby := startStandby(t, source)
	source.putMany("lost/", 300)
	standby.awaitCopy(source)
	last := source.revision()
	want, err := standby.hash(limited(t), last)
	assert.OK(t, err)

	assert.OK(t, errors.Join(standby.Pause(), source.Kill()))
	e.restore(t, source, snapshot, restoreFlags...)
	source.start()
	source.putMany("other/", 1000)
	assert.OK(t, standby.Resume())

	checkStopped := func() {
		t.Helper()
		standby.awaitStatus(`"source_changed"`)
		got, err := standby.hash(limited(t), last)
		if state := standby.state(); err != nil || got != want || state.Revision != last || state.Diverged == "" {
			t.Fatalf("the copy has %s (%v) and the state %v, want %s at revision %d", got, err, state, want, last)
		}
	}
	checkStopped()
	assert.OK(t, standby.Kill())
	standby.start()
	checkStopped()
	standby.checkRefused("--accept-loss", ignoreClients)

	standby.cutover("--accept-loss")
	if got := standby.get("", clientv3.WithPrefix(), clientv3.WithCountOnly()).Count; got != 301 {
		t.Errorf("the owner has %d keys, want the 301 from before the restore", got)
	}
}

func testAcceptLoss(t *testing.T, e etcd) {
	source := e.start(t)
	source.put("copied", "", clientv3.WithLease(source.grant(longTTL)))
	leases := source.leases()
	standby := startStandby(t, source)
	standby.checkRefused("the source responds", "--accept-loss")

	assert.OK(t, standby.Kill())
	lost := source.put("lost", "")
	assert.OK(t, source.Kill())
	standby.start()
	standby.checkRefused("--accept-loss", ignoreClients)
	standby.cutover("--accept-loss")

	if keys := standby.get("", clientv3.WithPrefix()).Kvs; len(keys) != 1 || string(keys[0].Key) != "copied" {
		t.Errorf("the owner has %v, want only the copied key", keys)
	}
	if got := standby.leases(); !maps.Equal(got, leases) {
		t.Errorf("the leases are %v, want %v", got, leases)
	}
	if got := standby.put("new", ""); got < 1_000_000_000 {
		t.Errorf("the owner's first write has revision %d, want a raised one", got)
	}
	// A client that has seen the lost write must list again.
	resp := await.Value(t, "the watch", standby.client.Watch(t.Context(), "lost", clientv3.WithRev(lost+1)))
	if !errors.Is(resp.Err(), rpctypes.ErrCompacted) {
		t.Errorf("a watch from a revision of the source returned %v, want %v", resp.Err(), rpctypes.ErrCompacted)
	}
	standby.awaitStatus(`"old_source"`, "is not fenced")

	source.start()
	await.Success(t, "the fence", source.fenced)
	standby.awaitStatus(`"old_source"`, "still responds")

	// An operator can lift the fence. The status then warns.
	_, err := source.client.AlarmDisarm(limited(t), &clientv3.AlarmMember{})
	assert.OK(t, err)
	standby.awaitStatus(`"source_unfenced"`)
}

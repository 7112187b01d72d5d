package raft

import (
	"context"
	"errors"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// joining sets up a cluster with data, and a new member that has fetched a copy of the database but not installed it. It returns the
// cluster, the new member's node and the copy's marker (a Raft snapshot without data).
func joining(t *testing.T) (c *cluster, n *node, snap *raftpb.Snapshot) {
	c = newCluster(t)
	c.found(1)
	for range 10 {
		c.put(100)
	}
	from := c.log(1)
	if err := from.saveAll(t.Context()); err != nil {
		t.Fatal(err)
	}
	end, mark := from.flushedEnd()
	entry, hash := decodeMark(mark)
	snap = marker(entry, &raftpb.ConfState{Voters: []uint64{1, 2}}, end, hash)
	if err := Join(c.options(2), Identity{Cluster: 7, Member: 2}); err != nil {
		t.Fatal(err)
	}
	n = c.open(2).node.Load()
	if _, err := n.log.fetchCopy(t.Context(), n.net, 1, snap, new(copyCheck)); err != nil {
		t.Fatal(err)
	}
	return c, n, snap
}

// node.install can be retried after it has replaced the database but failed to write the Raft log.
func TestInstallCanBeRetried(t *testing.T) {
	c, n, snap := joining(t)
	dir := c.options(2).Dir
	try := func() (err error) {
		if derr := n.do(t.Context(), func() { err = n.install(snap) }); derr != nil {
			t.Fatal(derr)
		}
		return err
	}
	if err := os.Rename(dir, dir+".away"); err != nil {
		t.Fatal(err)
	}
	if err := try(); err == nil {
		t.Fatal("install succeeded without a Raft log")
	}
	if err := os.Rename(dir+".away", dir); err != nil {
		t.Fatal(err)
	}
	if err := try(); err != nil {
		t.Fatal(err)
	}
	if b := n.log.Known(); b.End != c.log(1).Known().End {
		t.Errorf("the log ends at %v, want the end of member 1's log", b.End)
	}
}

// A member must shut down cleanly even while it has no open database. Here the old database is closed, and the copy fails to install.
func TestStopDuringReplace(t *testing.T) {
	c, n, snap := joining(t)
	if err := os.Remove(n.log.opts.Database.Path + copySuffix); err != nil {
		t.Fatal(err)
	}
	if err := n.log.replace(snap); err == nil {
		t.Fatal("replace succeeded without a copy")
	}
	stopped, stop := context.WithCancel(t.Context())
	stop()
	if err := n.log.Run(stopped); !errors.Is(err, context.Canceled) {
		t.Errorf("Run = %v, want context.Canceled", err)
	}
	c.close(2)
	c.open(2)
}

// node.install must work if the commit index is above the marker's index. That happens when one raft.Ready has both a marker
// (snapshot) and later entries.
func TestInstallWithEntries(t *testing.T) {
	_, n, snap := joining(t)
	var err error
	derr := n.do(t.Context(), func() {
		index := snap.GetMetadata().GetIndex()
		n.hard = &raftpb.HardState{Term: new(uint64(9)), Vote: new(uint64(0)), Commit: new(index + 1)}
		if err = n.install(snap); err == nil && n.hardDirty {
			err = n.wal.Save(n.hard, []*raftpb.Entry{{Index: new(index + 1), Term: new(uint64(9))}}, true)
		}
		n.hardDirty = false
	})
	if err != nil || derr != nil {
		t.Error(err, derr)
	}
}

// A member rejects a database copy that is older than its own log, even if the copy has all batches up to the leader's marker.
func TestCopyOfAnEarlierState(t *testing.T) {
	c, n, snap := joining(t)
	end := c.log(1).Known().End
	ahead := drivers.End{Position: end.Position + 1, Batch: drivers.BatchID{1}}
	if err := n.do(t.Context(), func() {
		n.log.tail.reset(ahead, 0)
		_, mark := c.log(1).flushedEnd()
		n.fetched = &fetched{snap: snap, header: &CopyHeader{End: end, Mark: mark}}
	}); err != nil {
		t.Fatal(err)
	}
	for kept := true; kept; {
		if err := n.do(t.Context(), func() { kept = n.fetched != nil }); err != nil {
			t.Fatal(err)
		}
	}
	if got := n.log.Known().End; got != ahead {
		t.Errorf("the log ends at %v, want %v", got, ahead)
	}
	if _, err := n.log.fetchCopy(t.Context(), n.net, 1, snap, new(copyCheck)); err == nil {
		t.Error("fetchCopy succeeded, want an error")
	}
}

// An obsolete copy is deleted. Open also deletes a leftover copy.
func TestCopyIsRemoved(t *testing.T) {
	c, n, snap := joining(t)
	path := n.log.opts.Database.Path + copySuffix
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	_, mark := c.log(1).flushedEnd()
	if err := n.do(t.Context(), func() {
		// Put the member ahead of the copy.
		n.log.tail.reset(drivers.End{Position: c.log(1).Known().End.Position + 1}, 0)
		n.fetched = &fetched{snap: snap, header: &CopyHeader{End: c.log(1).Known().End, Mark: mark}}
	}); err != nil {
		t.Fatal(err)
	}
	for kept := true; kept; {
		if err := n.do(t.Context(), func() { kept = n.fetched != nil }); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := os.Stat(path); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("obsolete copy: Stat = %v, want ErrNotExist", err)
	}
	c.close(2)
	if err := os.WriteFile(path, data, 0o600); err != nil {
		t.Fatal(err)
	}
	c.open(2)
	if _, err := os.Stat(path); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("after Open: Stat = %v, want ErrNotExist", err)
	}
}

// replacedBySame simulates a replacement of the database. No other goroutine may be using the database.
func (l *Log) replacedBySame() {
	l.cancelDBCtx()
	l.dbCtx, l.cancelDBCtx = context.WithCancel(l.ctx)
	l.epoch.Add(1)
}

// Follow stops at the callback's first error, even if the database is replaced at that moment.
func TestFollowEndsWhenReplaced(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	c.put(10)
	_, l := c.leader(0)
	if err := l.saveAll(t.Context()); err != nil {
		t.Fatal(err)
	}
	l.tail.dropFlushed()
	for range 100 {
		calls := 0
		err := l.Follow(t.Context(), drivers.End{}, func(*drivers.Batch) error {
			if calls++; calls == 1 {
				l.replacedBySame()
				runtime.Gosched()
			}
			return errSeen
		})
		if !errors.Is(err, errSeen) || calls != 1 {
			t.Fatalf("Follow = %v after %d calls, want errSeen after 1", err, calls)
		}
	}
}

// Load fails if the database is replaced meanwhile, because the result would be inconsistent.
func TestLoadFailsIfDatabaseIsReplaced(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	c.put(10)
	_, l := c.leader(0)
	_, err := l.Load(t.Context(), false, func([]drivers.Entry) error {
		l.epoch.Add(1)
		return nil
	})
	if !errors.Is(err, drivers.ErrEpoch) {
		t.Error(err)
	}
}

// The database can be replaced while a slow ServeCopy call is running. A scrub that waits for that call can be canceled.
func TestSlowCopy(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	c.put(10)
	_, l := c.leader(0)
	if err := l.saveAll(t.Context()); err != nil {
		t.Fatal(err)
	}
	err := l.ServeCopy(t.Context(), 2, func(p Part) error {
		if p.Rows == nil {
			return nil
		}
		if !l.dbMu.TryLock() {
			t.Fatal("the file is held while rows are sent")
		}
		l.replacedBySame()
		l.dbMu.Unlock()
		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		if err := l.Scrub(ctx, []int64{1}); !errors.Is(err, context.Canceled) {
			t.Errorf("Scrub during a copy = %v, want Canceled", err)
		}
		return nil
	})
	if err != nil {
		t.Error(err)
	}
	if _, err := l.rows(t.Context(), l.Epoch()-1, 0, 3); !errors.Is(err, errReplaced) {
		t.Errorf("rows of a file that was replaced: %v", err)
	}
}

// Repeated MsgSnap messages do not disturb the copy that is being installed.
func TestRepeatedSnapshots(t *testing.T) {
	c := newCluster(t)
	var again sync.WaitGroup
	t.Cleanup(again.Wait)
	c.fabric.snoop = func(m *raftpb.Message) {
		to := c.log(m.GetTo())
		if m.GetType() != raftpb.MsgSnap || to == nil {
			return
		}
		index := m.GetSnapshot().GetMetadata().GetIndex()
		again.Go(func() {
			for to.node.Load().applied.Load() < index && to.Failure() == nil && t.Context().Err() == nil {
				_ = to.Deliver(proto.Clone(m).(*raftpb.Message))
				runtime.Gosched()
			}
		})
	}
	c.found(3)
	id, _ := c.leader(0)
	behind := id%3 + 1
	for range 5 {
		c.fabric.isolate(behind, true)
		var end drivers.End
		for range 150 {
			end = c.put(100)
		}
		c.fabric.isolate(behind, false)
		c.same(id, behind, end)
		if err := c.log(behind).Failure(); err != nil {
			t.Fatal(err)
		}
	}
}

// fill appends more entries than a Raft log retains, and cuts the leader's Raft log.
func (c *cluster) fill(leader *Log) (end drivers.End) {
	c.t.Helper()
	for range 150 {
		end = c.put(100)
	}
	c.cut(leader)
	return end
}

// cut saves a member's database and cuts its Raft log.
func (c *cluster) cut(l *Log) {
	c.t.Helper()
	if err := l.saveAll(c.t.Context()); err != nil {
		c.t.Error(err)
	}
	n := l.node.Load()
	if err := n.do(c.t.Context(), n.cut); err != nil {
		c.t.Error(err)
	}
}

// await waits until the member's Progress on the leader meets the condition.
func (c *cluster) await(leader *Log, id uint64, so func(Progress) bool) {
	c.t.Helper()
	await.Until(c.t, "the member's progress", func() bool {
		s, err := leader.Status(c.t.Context())
		if err != nil {
			c.t.Fatal(err)
		}
		p, known := s.Progress[id]
		return known && so(p)
	})
}

// The method "held" pauses the first database copy, and counts all copies. The channel "begun" is closed when the first copy starts.
// Close the channel "hold" to let that copy continue.
func (c *cluster) held() (begun, hold chan struct{}, copies *atomic.Int64) {
	begun, hold, copies = make(chan struct{}), make(chan struct{}), new(atomic.Int64)
	c.fabric.copying = func(ctx context.Context) {
		if copies.Add(1) == 1 {
			close(begun)
			select {
			case <-hold:
			case <-ctx.Done():
			}
		}
	}
	return begun, hold, copies
}

// The method "behind" isolates one of three members until the other two have removed the Raft entries that this member needs. The
// method then reconnects the member, and waits until the member starts to fetch a copy.
func (c *cluster) behind(begun chan struct{}) (leader, behind uint64) {
	c.t.Helper()
	leader, l := c.leader(0)
	behind = leader%3 + 1
	c.await(l, behind, func(p Progress) bool { return p.Active })
	c.fabric.isolate(behind, true)
	// Wait until the member counts as inactive. Until then the leader retains Raft entries for the member.
	c.await(l, behind, func(p Progress) bool { return !p.Active })
	end := c.fill(l)
	other := 6 - leader - behind
	c.same(leader, other, end)
	c.cut(c.log(other))
	c.fabric.isolate(behind, false)
	<-begun
	return leader, behind
}

// After a slow copy the member catches up from the Raft log, without a second copy.
func TestCatchUpAfterSlowCopy(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		begun, hold, copies := c.held()
		c.found(3)
		id, behind := c.behind(begun)
		c.fill(c.log(id))
		end := c.fill(c.log(id))
		close(hold)
		c.same(id, behind, end)
		if n := copies.Load(); n != 1 {
			t.Errorf("got %d copies, want 1", n)
		}
	})
}

// A database copy stays usable even if a new leader is elected during the fetch and offers newer markers.
func TestCopySurvivesLeaderChange(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		begun, hold, copies := c.held()
		c.found(3)
		id, behind := c.behind(begun)
		next := 6 - id - behind
		if err := c.log(id).Transfer(t.Context(), next); err != nil {
			t.Fatal(err)
		}
		l := c.log(next)
		var end drivers.End
		for range 2 {
			c.await(l, behind, func(p Progress) bool { return p.Copying })
			end = c.fill(l)
			l.SnapshotLost(behind)
		}
		close(hold)
		c.same(next, behind, end)
		if n := copies.Load(); n != 1 {
			t.Errorf("got %d copies, want 1", n)
		}
	})
}

// A member needs only one database copy, even if its MsgSnap is reported as lost during the fetch.
func TestSnapshotLostWhileFetched(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		begun, hold, copies := c.held()
		c.found(3)
		id, behind := c.behind(begun)
		l := c.log(id)
		var end drivers.End
		for range 3 {
			c.await(l, behind, func(p Progress) bool { return p.Copying })
			end = c.fill(l)
			l.SnapshotLost(behind)
		}
		close(hold)
		c.same(id, behind, end)
		if n := copies.Load(); n != 1 {
			t.Errorf("got %d copies, want 1", n)
		}
	})
}

// If the acknowledgement of an installed copy is lost, the member repeats the acknowledgement and fetches no second copy.
func TestLostSnapshotAckIsRepeated(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		begun, hold, copies := c.held()
		var who, lost atomic.Uint64
		c.fabric.loses = func(m *raftpb.Message) bool {
			return m.GetFrom() == who.Load() && m.GetType() == raftpb.MsgAppResp && !m.GetReject() && lost.CompareAndSwap(0, m.GetIndex())
		}
		c.found(3)
		id, behind := c.behind(begun)
		c.fill(c.log(id))
		end := c.fill(c.log(id))
		who.Store(behind)
		close(hold)
		c.same(id, behind, end)
		if n := copies.Load(); n != 1 || lost.Load() == 0 {
			t.Errorf("got %d copies and a lost acknowledgement of index %d, want 1 copy and an index above 0", n, lost.Load())
		}
	})
}

// A copy that completes while no leader is known is kept. The member installs the copy once a leader is known.
func TestCopyWithoutLeader(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		begun, hold, copies := c.held()
		c.found(3)
		id, behind := c.behind(begun)
		n := c.log(behind).node.Load()
		c.fabric.isolate(behind, true)
		for _, _, _, changed := c.log(behind).Leader(); n.leader.Load() != 0; _, _, _, changed = c.log(behind).Leader() {
			<-changed
		}
		close(hold)
		await.Until(t, "the whole copy", func() (whole bool) {
			if err := n.do(t.Context(), func() { whole = n.fetched != nil && n.fetched.header != nil }); err != nil {
				t.Fatal(err)
			}
			return whole
		})
		c.fabric.isolate(behind, false)
		c.same(id, behind, c.put(100))
		if n := copies.Load(); n != 1 {
			t.Errorf("got %d copies, want 1", n)
		}
	})
}

// The leader repeats a lost MsgSnap even while another member is fetching a copy.
func TestConcurrentCopies(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		begun, hold, _ := c.held()
		defer close(hold)
		var lost atomic.Bool
		c.fabric.loses = func(m *raftpb.Message) bool {
			return m.GetType() == raftpb.MsgSnap && m.GetTo() == 4 && lost.CompareAndSwap(false, true)
		}
		c.found(3)
		id, _ := c.behind(begun)
		if err := Join(c.options(4), Identity{Cluster: 7, Member: 4}); err != nil {
			t.Fatal(err)
		}
		c.open(4)
		if err := c.log(id).Configure(t.Context(), []Member{{ID: 1}, {ID: 2}, {ID: 3}, {ID: 4, Learner: true}}); err != nil {
			t.Fatal(err)
		}
		c.same(id, 4, c.put(100))
		if !lost.Load() {
			t.Error("nothing was lost")
		}
	})
}

// A copy whose source hangs is aborted, and the member fetches from another source.
func TestCopyFromAHungSource(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.copyTimeout = 500 * time.Millisecond
		begun, hold, copies := c.held()
		defer close(hold)
		c.found(3)
		id, behind := c.behind(begun)
		next := 6 - id - behind
		if err := c.log(id).Transfer(t.Context(), next); err != nil {
			t.Fatal(err)
		}
		c.same(next, behind, c.put(10))
		if n := copies.Load(); n < 2 {
			t.Errorf("got %d copies, want at least 2", n)
		}
	})
}

// A copy is aborted if its receiver hangs. A scrub that waits for this copy does not block other calls of ServeCopy or Load.
func TestCopyToAHungMember(t *testing.T) {
	c := newCluster(t)
	c.copyTimeout = time.Second
	c.found(1)
	c.put(10)
	c.put(10)
	_, l := c.leader(0)
	if err := l.saveAll(t.Context()); err != nil {
		t.Fatal(err)
	}
	hung, scrubbed := make(chan error, 1), make(chan error, 1)
	begun, hold := make(chan struct{}), make(chan struct{})
	defer close(hold)
	go func() {
		hung <- l.ServeCopy(t.Context(), 2, func(Part) error {
			close(begun)
			<-hold
			return nil
		})
	}()
	<-begun
	go func() { scrubbed <- l.Scrub(t.Context(), []int64{1}) }()
	for range 10 { // repeat, so that some calls start while the scrub is already waiting
		if err := l.ServeCopy(t.Context(), 3, func(Part) error { return nil }); err != nil {
			t.Errorf("another member's copy: %v", err)
		}
		if _, err := l.Load(t.Context(), false, func([]drivers.Entry) error { return nil }); err != nil {
			t.Errorf("loading: %v", err)
		}
	}
	if err := <-hung; !errors.Is(err, errCopyTimeout) {
		t.Errorf("hung copy: got %v, want errCopyTimeout", err)
	}
	if err := <-scrubbed; err != nil {
		t.Errorf("the scrub: %v", err)
	}
	if l.copies.fetches(2) {
		t.Error("the aborted copy still counts as running")
	}
}

func TestCovers(t *testing.T) {
	at := func(position int64) drivers.End {
		return drivers.End{Position: position, Batch: drivers.BatchID{byte(position)}}
	}
	header := CopyHeader{End: at(20), Mark: encodeMark(entryID{7, 3}, 99)}
	for name, test := range map[string]struct {
		marker *raftpb.Snapshot
		covers bool
	}{
		"its own":                    {marker(entryID{7, 3}, nil, at(20), 99), true},
		"entries without a batch":    {marker(entryID{9, 4}, nil, at(20), 99), true},
		"another hash":               {marker(entryID{7, 3}, nil, at(20), 98), false},
		"before its last batch came": {marker(entryID{6, 3}, nil, at(20), 99), false},
		"an earlier end":             {marker(entryID{6, 3}, nil, at(10), 50), true},
		"an earlier end, later":      {marker(entryID{8, 3}, nil, at(10), 50), false},
		"an earlier end, later term": {marker(entryID{6, 4}, nil, at(10), 50), false},
		"a later end":                {marker(entryID{9, 3}, nil, at(30), 50), false},
		"another batch there":        {marker(entryID{7, 3}, nil, drivers.End{Position: 20}, 99), false},
	} {
		if header.covers(test.marker) != test.covers {
			t.Errorf("%s: covers = %v, want the opposite", name, !test.covers)
		}
	}
}

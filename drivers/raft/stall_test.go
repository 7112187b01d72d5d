package raft

import (
	"context"
	"errors"
	"testing"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// A leader whose disk hangs is replaced, reports the stall and refuses reads. The member resumes when the disk works again.
func TestStalledLeader(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		end := c.put(10)
		id, l := c.leader(0)
		n, hang := l.node.Load(), make(chan struct{})
		l.opts.Timeout = time.Hour // a read must fail because of the stall, not because of the timeout
		if err := n.do(t.Context(), func() {
			n.writeRaftLog = func(hs *raftpb.HardState, entries []*raftpb.Entry, sync bool) error {
				<-hang
				return n.wal.Save(hs, entries, sync)
			}
		}); err != nil {
			t.Fatal(err)
		}
		batch, appended := newBatch(1, 10), make(chan error, 1)
		go func() { appended <- l.Append(context.Background(), end, batch) }()
		stalled := l.Halted()
		waiting := make(chan error, 1)
		go func() {
			_, err := l.ReadIndex(context.Background())
			for err == nil { // repeat until the disk hangs and a read fails
				time.Sleep(time.Millisecond)
				_, err = l.ReadIndex(context.Background())
			}
			waiting <- err
		}()
		other, _ := c.leader(id)
		<-stalled
		_, err := l.ReadIndex(t.Context())
		if waited := <-waiting; !errors.Is(err, drivers.ErrNoLeader) || !errors.Is(waited, drivers.ErrNoLeader) {
			t.Errorf("new read: %v, pending read: %v, want ErrNoLeader for both", err, waited)
		}
		if time.Since(batch.Time) >= l.opts.Timeout {
			t.Error("a read has waited for its timeout")
		}
		n.reads.mu.Lock()
		kept := len(n.reads.next)
		n.reads.mu.Unlock()
		for range 100 {
			if _, err := l.ReadIndex(t.Context()); !errors.Is(err, drivers.ErrNoLeader) {
				t.Fatal(err)
			}
		}
		n.reads.mu.Lock()
		if more := len(n.reads.next); more > kept {
			t.Errorf("%d of 100 refused reads are queued, want 0", more-kept)
		}
		n.reads.mu.Unlock()
		if l.Halted() != stalled {
			t.Error("the stall ended while the disk still hangs")
		}
		last := c.putOn(other, 10)
		_, _, _, changed := l.Leader()
		close(hang)
		for l.Halted() == stalled {
			<-changed
			_, _, _, changed = l.Leader()
		}
		// Accept both outcomes. The append succeeds only if the followers received the entry before the election.
		if err := <-appended; err != nil && !errors.Is(err, drivers.ErrUncertain) {
			t.Errorf("Append = %v, want nil or ErrUncertain", err)
		}
		c.same(other, id, last)
		if _, err := l.ReadIndex(t.Context()); err != nil {
			t.Errorf("ReadIndex after the stall: %v", err)
		}
	})
}

// A blocked Raft loop counts as stalled only if the other members can continue without this member. A slow loop never counts as
// stalled.
func TestStallTicks(t *testing.T) {
	for name, test := range map[string]struct {
		voters        int
		turns, stalls bool
	}{
		"three voters":        {3, false, true},
		"two voters":          {2, false, false},
		"one voter":           {1, false, false},
		"three, and it turns": {3, true, false},
	} {
		t.Run(name, func(t *testing.T) {
			o := Options{}.withDefaults()
			conf := new(raftpb.ConfState)
			for id := range test.voters {
				conf.Voters = append(conf.Voters, uint64(id+1))
			}
			n := &node{log: &Log{opts: o}, logger: o.Logger, state: raft.StateLeader}
			n.conf.Store(conf)
			n.watchdog.limit = o.stallTicks()
			n.watchdog.closed.Store(new(make(chan struct{})))
			n.progressed()
			var p stallDetector
			for i := range 3 * o.stallTicks() {
				if p.tick(n); i < o.stallTicks() && n.watchdog.stalled.Load() {
					t.Fatalf("stalled too early, after %d ticks", i)
				}
				if test.turns && (i+1)%o.stallTicks() == 0 {
					n.progressed()
				}
			}
			if got := n.watchdog.stalled.Load(); got != test.stalls {
				t.Errorf("stalled = %v, want the opposite", got)
			}
			n.progressed()
			if n.watchdog.stalled.Load() {
				t.Error("still stalled after progress")
			}
		})
	}
}

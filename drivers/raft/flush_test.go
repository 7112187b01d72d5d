package raft

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"go.etcd.io/raft/v3/tracker"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// Batches stay in memory (Log.tail) while the database is being replaced.
func TestTailKeepsBatchesWithoutDatabase(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	end := c.put(10) // the first batch is saved at once
	_, l := c.leader(0)
	l.dbMu.Lock()
	file := l.db
	l.db = nil
	l.dbMu.Unlock()
	b := newBatch(1, 10)
	if err := l.Append(t.Context(), end, b); err != nil {
		t.Error(err)
	}
	if err := l.flush(t.Context()); !errors.Is(err, drivers.ErrClosed) {
		t.Error(err)
	}
	l.dbMu.Lock()
	l.db = file
	l.dbMu.Unlock()
	if err := l.flush(t.Context()); err != nil || l.tail.pending() > 0 {
		t.Errorf("flush = %v with %d bytes pending, want nil and 0", err, l.tail.pending())
	}
}

// The database is saved soon after a burst of writes. After a single write, the save waits much longer.
func TestSaveDelays(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(1)
		c.put(10)
		savedAfter := func(d time.Duration) drivers.End {
			synctest.Sleep(d)
			end, _ := c.log(1).saved()
			return end
		}
		if end := c.put(flushBytes / 2); savedAfter(burstDelay) != end {
			t.Error("a burst is not saved after burstDelay")
		}
		end := c.put(10)
		if savedAfter(flushDelay/2) == end {
			t.Error("a single write is saved before flushDelay")
		}
		if savedAfter(flushDelay/2) != end {
			t.Error("a single write is not saved after flushDelay")
		}
		c.close(1)
		c.open(1) // after a restart, the Raft log continues in a new file
		if end := c.put(10); savedAfter(segmentDelay) != end {
			t.Error("the first write in a new file is not saved after segmentDelay")
		}
	})
}

// The marker (a Raft snapshot without data) does not move while the database is ahead of the applied index.
func TestMarkerStaysWhileDatabaseIsAhead(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	c.put(10)
	c.put(10)
	_, l := c.leader(0)
	if err := l.saveAll(t.Context()); err != nil {
		t.Fatal(err)
	}
	n := l.node.Load()
	if err := n.do(t.Context(), func() {
		at := n.applied.Load()
		for _, test := range []struct{ applied, marked uint64 }{{at - 1, 0}, {at, at}} {
			n.applied.Store(test.applied)
			if marked, err := n.moveMarker(); err != nil || marked != test.marked {
				t.Errorf("database at index %d, applied index %d: unexpected moveMarker result %d, %v", at, test.applied, marked, err)
			}
		}
	}); err != nil {
		t.Fatal(err)
	}
}

// The leader retains entries for a slow, active member, even just after Raft has cleared RecentActive.
func TestEntriesRetainedForActiveMember(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		var behind atomic.Uint64
		c.fabric.loses = func(m *raftpb.Message) bool { return m.GetType() == raftpb.MsgApp && m.GetTo() == behind.Load() }
		c.found(3)
		c.put(10)
		id, l := c.leader(0)
		behind.Store(id%3 + 1)
		for range 30 {
			c.put(10)
		}
		n := l.node.Load()
		progress := func() (match uint64, active bool) {
			active = true
			n.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
				if id == behind.Load() {
					match = pr.Match
				}
				active = active && pr.RecentActive
			})
			return match, active
		}
		await.Until(t, "all members to be active", func() (tried bool) {
			if err := n.do(t.Context(), func() {
				if _, tried = progress(); !tried {
					return
				}
				for {
					n.tick()
					match, active := progress()
					if active {
						continue
					}
					// The slow member's match index may still be 0. Entries up to first-1 are already gone, so allow that index too.
					first, _ := n.wal.FirstIndex()
					if from, want := n.lastRemovable(n.applied.Load(), n.log.opts.CatchUpEntries), max(match, first-1); from > want {
						t.Errorf("lastRemovable = %d, want at most %d", from, want)
					}
					return
				}
			}); err != nil {
				t.Fatal(err)
			}
			return tried
		})
	})
}

// A single server can be shut down while its disk is full. Append refuses a batch that does not fit in the Raft log. If the batch reaches
// the Raft log but waits for room in the database, Append returns ErrUncertain, and the batch is present after a restart.
func TestStopWithoutRoom(t *testing.T) {
	const raftLog, database = "for the Raft log", "for the database"
	for full, want := range map[string]error{raftLog: drivers.ErrNoSpace, database: drivers.ErrUncertain} {
		t.Run(full, func(t *testing.T) {
			c := newCluster(t)
			c.found(1)
			end := c.put(10)
			_, l := c.leader(0)
			n, saved := l.node.Load(), make(chan struct{}, 100)
			if err := n.do(t.Context(), func() {
				n.writeRaftLog = func(hs *raftpb.HardState, entries []*raftpb.Entry, sync bool) error {
					defer func() { saved <- struct{}{} }()
					if full == raftLog {
						return drivers.ErrNoSpace
					}
					return n.wal.Save(hs, entries, sync)
				}
			}); err != nil {
				t.Fatal(err)
			}
			l.flushing.Lock()
			if full == database {
				l.tail.fill(maxPending)
			}
			batch, appended := newBatch(1, 10), make(chan error, 1)
			go func() { appended <- l.Append(t.Context(), end, batch) }()
			<-saved
			l.cancelDiskWait() // as if Run had returned
			if err := <-appended; !errors.Is(err, want) {
				t.Errorf("Append returned the wrong error: %v", err)
			}
			if full == database {
				l.tail.fill(-maxPending)
			}
			l.flushing.Unlock()
			c.close(1)
			c.open(1)
			_, l = c.leader(0)
			if b, err := l.ReadIndex(t.Context()); err != nil || (b.End.Batch == batch.ID) != (full == database) {
				t.Errorf("ReadIndex = %v, %v, want the batch only if it reached the Raft log", b.End, err)
			}
		})
	}
}

// A successful database write does not hide a failure of the Raft log. A single server resumes when the failure ends.
func TestTwoDisks(t *testing.T) {
	for _, failure := range []error{drivers.ErrNoSpace, errSeen} {
		t.Run(failure.Error(), func(t *testing.T) { testTwoDisks(t, failure) })
	}
}

func testTwoDisks(t *testing.T, failure error) {
	c := newCluster(t)
	c.found(1)
	end := c.put(10)
	_, l := c.leader(0)
	n := l.node.Load()
	var room atomic.Bool
	if err := n.do(t.Context(), func() {
		n.writeRaftLog = func(hs *raftpb.HardState, entries []*raftpb.Entry, sync bool) error {
			if !room.Load() {
				return failure
			}
			return n.wal.Save(hs, entries, sync)
		}
	}); err != nil {
		t.Fatal(err)
	}
	appended := make(chan error, 1)
	go func() { appended <- l.Append(t.Context(), end, newBatch(1, 10)) }()
	awaitFailure(t, l, true)
	for _, database := range []error{nil, errFull, nil} {
		l.setDiskError(&l.database, database)
		if err := l.Failure(); !errors.Is(err, failure) {
			t.Errorf("Failure = %v, want the Raft log's error", err)
		}
	}
	room.Store(true)
	if err := <-appended; !errors.Is(err, failure) {
		t.Errorf("Append on a failing disk = %v, want the disk's error", err)
	}
	awaitFailure(t, l, false)
	if err := l.Append(t.Context(), end, newBatch(1, 10)); err != nil {
		t.Errorf("Append after the disk recovered = %v, want nil", err)
	}
}

var errFull = errors.New("full")

// Writes are refused while the database cannot be saved. The server recovers without needing a new write.
func TestWritesRefusedWhileSaveFails(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	end := c.put(10)
	_, l := c.leader(0)
	last := newBatch(1, 10)
	if err := l.Append(t.Context(), end, last); err != nil {
		t.Fatal(err)
	}
	away := c.dirs[1] + ".away"
	if err := os.Rename(c.dirs[1], away); err != nil {
		t.Fatal(err)
	}
	l.requestSave()
	awaitFailure(t, l, true)
	end = drivers.End{Position: end.Position + 1, Batch: last.ID}
	if err := l.Append(t.Context(), end, newBatch(1, 10)); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("Append while the directory is missing = %v, want ErrNotExist", err)
	}
	if err := os.Rename(away, c.dirs[1]); err != nil {
		t.Fatal(err)
	}
	awaitFailure(t, l, false)
	if err := l.Append(t.Context(), end, newBatch(1, 10)); err != nil {
		t.Errorf("Append after the directory is back = %v, want nil", err)
	}
}

// awaitFailure waits until l.Failure returns an error. If the last argument is false, it waits until l.Failure returns nil instead.
func awaitFailure(t *testing.T, l *Log, fails bool) {
	t.Helper()
	for _, _, _, changed := l.Leader(); (l.Failure() != nil) != fails; _, _, _, changed = l.Leader() {
		await.Value(t, fmt.Sprintf("a change of the failure %v", l.Failure()), changed)
	}
}

// fill simulates additional unflushed bytes.
func (t *tail) fill(bytes int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.pendingBytes += bytes
}

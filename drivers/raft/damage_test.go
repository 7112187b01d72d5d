package raft

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/kit/await"
)

// newestFile returns the path and the content of the newest file of a closed member's Raft log. It first removes most of the file's
// unused space, which only slows the tests down.
func (c *cluster) newestFile(id uint64) (path string, data []byte) {
	c.t.Helper()
	paths, err := filepath.Glob(filepath.Join(c.options(id).Dir, "*.seg"))
	if err == nil {
		path = paths[len(paths)-1]
		data, err = os.ReadFile(path)
	}
	if err != nil {
		c.t.Fatal(err)
	}
	data = slices.Concat(data[:64<<10], data[len(data)-4096:])
	c.write(path, data)
	return path, data
}

func (c *cluster) write(path string, data []byte) {
	c.t.Helper()
	if err := os.WriteFile(path, data, 0o600); err != nil {
		c.t.Fatal(err)
	}
}

// putText appends a batch with one value, and returns the new end.
func (c *cluster) putText(value string) drivers.End {
	c.t.Helper()
	_, l := c.leader(0)
	batch := newBatch(1, 0)
	batch.Entries[0].Value = []byte(value)
	if err := l.Append(c.t.Context(), l.Known().End, batch); err != nil {
		c.t.Fatal(err)
	}
	return l.Known().End
}

// values opens a closed member read-only, and returns its values and what it has logged.
func (c *cluster) values(id uint64) (values []string, logged string, err error) {
	var out bytes.Buffer
	o := c.options(id)
	o.Database.ReadOnly, o.Logger = true, slog.New(slog.NewTextHandler(&out, nil))
	l, err := Open(c.t.Context(), o)
	if err != nil {
		return nil, "", err
	}
	end := l.Known().End
	err = l.Follow(c.t.Context(), drivers.End{}, func(b *drivers.Batch) error {
		if values = append(values, string(b.Entries[0].Value)); b.ID == end.Batch {
			return errSeen
		}
		return nil
	})
	if err := l.Close(); err != nil {
		return nil, "", err
	}
	if errors.Is(err, errSeen) {
		err = nil
	}
	return values, out.String(), err
}

// harm returns a damaged copy of a file whose first bytes are in use.
func harm(r *rand.Rand, data []byte, used int) (harmed []byte, how string) {
	data = slices.Clone(data)
	at := max(0, used-1-r.IntN(1<<(6+r.IntN(10))))
	unit := []int{512, 4096}[r.IntN(2)]
	from := at / unit * unit
	switch r.IntN(5) {
	case 0:
		clear(data[from : from+unit])
		return data, fmt.Sprintf("%d zeros at %d", unit, from)
	case 1:
		clear(data[from:])
		return data, fmt.Sprintf("zeros from %d on", from)
	case 2:
		at = []int{at, from}[r.IntN(2)]
		return data[:at], fmt.Sprintf("cut to %d", at)
	}
	data[at] ^= 1 << r.IntN(8)
	return data, fmt.Sprintf("a flipped bit at %d", at)
}

// A damaged Raft log never yields wrong data. It yields fewer data only after a kill, and with a warning.
func TestDamagedRaftLog(t *testing.T) {
	slow.Test(t)
	for _, state := range []string{"killed", "stopped"} {
		t.Run(state, func(t *testing.T) {
			r := rand.New(rand.NewPCG(testseed.For(t), 0))
			c := newCluster(t)
			c.found(1)
			var want []string
			for i := range 24 {
				want = append(want, strings.Repeat(fmt.Sprint("value ", i), 1+r.IntN(250)))
				c.putText(want[i])
			}
			if state == "killed" {
				c.kill(1)
			} else {
				c.close(1)
			}
			path, whole := c.newestFile(1)
			used := len(bytes.TrimRight(whole[:64<<10], "\x00"))
			refused, shortened := 0, 0
			for range 200 {
				data, how := harm(r, whole, used)
				c.write(path, data)
				got, logged, err := c.values(1)
				switch {
				case err != nil:
					refused++
					if text := err.Error(); !errors.Is(err, drivers.ErrCorrupt) || !strings.Contains(text, filepath.Dir(path)) || !strings.Contains(text, "add it again") {
						t.Fatalf("%s: got %v, want ErrCorrupt with the file and a remedy", how, err)
					}
				case len(got) > len(want) || !slices.Equal(got, want[:len(got)]):
					t.Fatalf("%s: wrong values", how)
				case len(got) < len(want):
					shortened++
					if state == "stopped" || !strings.Contains(logged, "level=WARN") || !strings.Contains(logged, fmt.Sprintf("position=%d\n", len(got))) {
						t.Fatalf("%s: %d of %d values, and the log says: %s", how, len(got), len(want), logged)
					}
				}
			}
			if refused == 0 || state == "killed" && shortened == 0 {
				t.Errorf("%d logs were refused and %d shortened: the damage misses the frames", refused, shortened)
			}
		})
	}
}

// A flipped bit in the last write is refused. The message names the file and the remedy.
func TestRemedyForDamagedEnd(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	c.putText("first")
	c.putText("second")
	c.putText("third")
	c.kill(1)
	path, data := c.newestFile(1)
	data[bytes.Index(data, []byte("third"))] ^= 1
	c.write(path, data)
	_, err := Open(t.Context(), c.options(1))
	if text := fmt.Sprint(err); !strings.Contains(text, path) || !strings.Contains(text, "keelson repair") {
		t.Errorf("got %v, want a refusal with the file and the remedy", err)
	}
}

// A wrong --wal-dir is no damage. The message must not advise to give up that Raft log, which another server needs.
func TestNoRemedyForForeignRaftLog(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	end := c.put(10)
	c.close(1)
	o := c.options(1)
	o.Dir = c.options(2).Dir
	end.Batch[0]++
	if err := Bootstrap(o, Identity{Cluster: 7, Member: 2}, []uint64{2}, end); err != nil {
		t.Fatal(err)
	}
	_, err := Open(t.Context(), o)
	if text := fmt.Sprint(err); !errors.Is(err, drivers.ErrCorrupt) || !strings.Contains(text, o.Dir) || strings.Contains(text, "--force-new-cluster") {
		t.Errorf("got %v, want ErrCorrupt with the paths, and no advice to force", err)
	}
}

// A start fails after it has repaired the Raft log, and before it has warned. The next start must warn instead.
func TestFailedStartKeepsDoubt(t *testing.T) {
	c := newCluster(t)
	c.found(1)
	c.putText("first")
	c.putText("second") // the database does not have this batch yet, so Open must flush
	c.putText("third")
	c.kill(1)
	path, data := c.newestFile(1)
	c.write(path, data[:bytes.Index(data, []byte("third"))])
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	o := c.options(1)
	o.Written = func(int, time.Duration) { cancel() }
	if _, err := Open(ctx, o); !errors.Is(err, context.Canceled) {
		t.Fatalf("got %v, want a start that is canceled during the repair", err)
	}
	if !c.open(1).EndUncertain() {
		t.Error("the failed start has made the end certain")
	}
}

// loseLastWrite founds a cluster and stops its followers. The last write reaches only one of them, whose file is then cut inside it.
func (c *cluster) loseLastWrite() (leader, cut, behind uint64, end drivers.End) {
	c.t.Helper()
	c.found(3)
	end = c.put(10)
	leader, _ = c.leader(0)
	cut, behind = leader%3+1, (leader+1)%3+1
	c.same(cut, behind, end)
	c.close(behind)
	end = c.put(2000)
	c.fabric.isolate(cut, true) // the member must write nothing while its files are copied
	c.kill(cut)
	c.fabric.isolate(cut, false)
	path, data := c.newestFile(cut)
	c.write(path, data[:bytes.Index(data, end.Batch[:])])
	return leader, cut, behind, end
}

// A member that may have lost a write must not help to elect a member that never had the write. But it does not wait for ever.
func TestUncertainMemberAbstains(t *testing.T) {
	c := newCluster(t)
	_, cut, behind, _ := c.loseLastWrite()
	for id := range c.stop {
		c.close(id)
	}
	o := c.options(cut)
	l, err := Open(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	n, err := l.begin(func(Identity) (Network, error) { return noNetwork{}, nil })
	if err != nil {
		t.Fatal(err)
	}
	term := n.term.Load() + 5
	votes := func() bool {
		n.step(&raftpb.Message{Type: raftpb.MsgVote.Enum(), From: &behind, To: &cut, Term: &term, LogTerm: &term, Index: new(uint64(1000))})
		return n.rn.BasicStatus().GetVote() == behind && n.rn.BasicStatus().GetTerm() == term
	}
	for tick := range abstainTimeouts * o.electionTicks() {
		if votes() || n.rn.BasicStatus().RaftState.String() != "StateFollower" {
			t.Fatalf("the member takes part in an election after %d ticks", tick)
		}
		n.tick()
	}
	if !votes() {
		t.Error("the member still abstains")
	}
}

// The leader knows what the member has acknowledged. So the member learns of the loss, and stops with a remedy.
func TestLeaderRevealsLoss(t *testing.T) {
	c := newCluster(t)
	_, cut, _, end := c.loseLastWrite()
	l, err := Open(t.Context(), c.options(cut))
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	if err := l.Start(func(Identity) (Network, error) { return noNetwork{}, nil }); err != nil {
		t.Fatal(err)
	}
	last, _ := l.wal.LastIndex()
	heartbeat := &raftpb.Message{Type: raftpb.MsgHeartbeat.Enum(), From: new(cut%3 + 1), To: &cut, Term: new(uint64(100)), Commit: new(last + 1)}
	if err := l.Deliver(heartbeat); err != nil || l.Known().End == end {
		t.Fatal(err, l.Known().End)
	}
	await.Until(t, "the member to fail", func() bool { return l.Failure() != nil })
	if text := l.Failure().Error(); !strings.Contains(text, c.options(cut).Dir) || !strings.Contains(text, "add it again") {
		t.Errorf("got %s, want the directory and a remedy", text)
	}
	if err := l.Close(); err != nil {
		t.Fatal(err)
	}
	if !c.open(cut).EndUncertain() {
		t.Error("a restart makes the end certain")
	}
}

// A new leader gives the member the lost write again.
func TestUncertainMemberCatchesUp(t *testing.T) {
	c := newCluster(t)
	leader, cut, _, end := c.loseLastWrite()
	c.close(leader)
	c.open(leader)
	l := c.open(cut)
	c.same(leader, cut, end)
	if !l.EndUncertain() || l.Failure() != nil {
		t.Errorf("EndUncertain = %t, Failure = %v", l.EndUncertain(), l.Failure())
	}
}

// Only a voter is told that it takes part in elections.
func TestLearnerAbstainsInSilence(t *testing.T) {
	for id, warned := range map[uint64]bool{3: true, 4: false} {
		var logged bytes.Buffer
		n := &node{id: id, abstaining: 1, logger: slog.New(slog.NewTextHandler(&logged, nil))}
		n.conf.Store(&raftpb.ConfState{Voters: []uint64{1, 2, 3}, Learners: []uint64{4}})
		if n.tickAbstaining(); strings.Contains(logged.String(), "takes part in elections") != warned {
			t.Errorf("member %d has logged %q", id, &logged)
		}
	}
}

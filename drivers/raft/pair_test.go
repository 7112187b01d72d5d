package raft

import (
	"errors"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/test/kit/simtime"
)

// twins is a pair that holds the pact "first". Member a leads.
type twins struct {
	*cluster
	a, b uint64
}

func onPair(t *testing.T, test func(*testing.T, twins)) {
	simtime.Test(t, func(t *testing.T) {
		p := twins{cluster: newCluster(t)}
		p.witnessed = true
		p.found(2)
		p.put(10)
		p.a, _ = p.leader(0)
		p.b = 3 - p.a
		p.makePact("first")
		test(t, p)
	})
}

func (p twins) ok(err error) {
	p.t.Helper()
	if err != nil {
		p.t.Fatal(err)
	}
}

func (p twins) round(id string, partner uint64) Round {
	_, term, _, _ := p.log(p.a).Leader()
	return Round{ID: id, Term: term, Partner: partner}
}

func (p twins) makePact(id string) {
	p.t.Helper()
	synctest.Wait()
	ticket, err := p.log(p.b).Pair().Release(p.t.Context(), p.round(id, p.a))
	p.ok(err)
	index, err := p.log(p.a).Pair().Bind(p.t.Context(), p.round(id, p.b))
	p.ok(err)
	p.ok(p.log(p.b).Pair().Accept(p.t.Context(), p.round(id, p.a), index, ticket))
}

// settled returns a member's state after all its timeouts.
func (p twins) settled(id uint64) PairState {
	time.Sleep(5 * time.Second)
	s, _ := p.log(id).Pair().State()
	return s
}

func (p twins) promote() {
	p.t.Helper()
	time.Sleep(time.Second)
	_, l := p.leader(0)
	p.ok(l.Configure(p.t.Context(), []Member{{ID: 1}, {ID: 2}}))
}

func TestOnlyTheWinnerGoesAlone(t *testing.T) {
	onPair(t, func(t *testing.T, p twins) {
		p.fabric.isolate(p.a, true)
		if a, b := p.settled(p.a), p.settled(p.b); !a.Lost || !b.Lost || a.Solo() || b.Solo() {
			t.Fatalf("before any claim: %+v and %+v", a, b)
		}
		p.ok(p.log(p.b).Pair().Won(t.Context(), "first"))
		end := p.putWithout(p.a, 10)
		if _, err := p.log(p.a).ReadIndex(t.Context()); err == nil {
			t.Error("the loser confirms a read")
		}
		p.close(p.b)
		p.open(p.b)
		p.fabric.isolate(p.a, false)
		p.same(p.a, p.b, end)
		if s := p.settled(p.a); s.Voting || s.Pact.Held() {
			t.Errorf("the loser returns as %+v", s)
		}
	})
}

func TestGoingAloneCommitsPendingWrite(t *testing.T) {
	onPair(t, func(t *testing.T, p twins) {
		l := p.log(p.a)
		p.ok(l.Pair().Won(t.Context(), "first"))
		p.fabric.isolate(p.a, true)
		p.ok(l.Append(t.Context(), l.Known().End, newBatch(1, 10)))
	})
}

func TestEntitlementLastsUntilTheNextPact(t *testing.T) {
	onPair(t, func(t *testing.T, p twins) {
		p.ok(p.log(p.a).Pair().Demote(t.Context(), p.b))
		p.promote()
		p.fabric.isolate(p.a, true)
		if !p.settled(p.a).Solo() {
			t.Fatal("a partner that fails again before the pact stops the member that was alone")
		}
		p.fabric.isolate(p.a, false)
		p.promote()
		p.makePact("second")
		p.fabric.isolate(p.a, true)
		if p.log(p.a).Pair().Won(t.Context(), "first") == nil || p.settled(p.a).Solo() {
			t.Error("the member goes alone by its old pact")
		}
	})
}

func TestLateStepsOfAPactAreRefused(t *testing.T) {
	onPair(t, func(t *testing.T, p twins) {
		follower, late := p.log(p.b).Pair(), p.round("late", p.a)
		ticket, err := follower.Release(t.Context(), late)
		p.ok(err)
		p.makePact("second")
		if follower.Accept(t.Context(), late, 1, ticket) == nil {
			t.Error("an old ticket is accepted")
		}
		late.Term--
		if _, err := follower.Release(t.Context(), late); err == nil {
			t.Error("the leader of an old term ends the pact")
		}
	})
}

func TestPactIsGivenUp(t *testing.T) {
	for name, c := range map[string]struct {
		before func(twins)
		held   bool
	}{
		"a restart keeps it": {func(twins) {}, true},
		"a planned stop":     {func(p twins) { p.ok(p.log(p.a).Pair().Demote(p.t.Context(), p.b)) }, false},
		"a third voter": {func(p twins) {
			p.ok(p.log(p.a).Configure(p.t.Context(), []Member{{ID: 1}, {ID: 2}, {ID: 3}}))
			p.promote()
		}, false},
		"a run without the witness": {func(p twins) {
			p.close(p.b)
			p.witnessed = false
			p.open(p.b)
			p.witnessed = true
		}, false},
		"a damaged file": {func(p twins) { p.ok(os.WriteFile(p.log(p.b).pactPath(), []byte("{"), 0o600)) }, false},
		"an older Raft log": {func(p twins) {
			p.ok(p.log(p.b).writePact(p.b, Pact{ID: "later", Partner: p.a, Index: 1000}))
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			onPair(t, func(t *testing.T, p twins) {
				c.before(p)
				synctest.Wait()
				p.close(p.b)
				p.open(p.b)
				if s := p.settled(p.b); s.Pact.Held() != c.held {
					t.Errorf("got %+v", s)
				}
			})
		})
	}
}

func TestUncertainEndGivesThePactUp(t *testing.T) {
	onPair(t, func(t *testing.T, p twins) {
		p.close(p.b)
		l, err := Open(t.Context(), p.options(p.b))
		p.ok(err)
		l.endUncertain = true
		net, stop := p.network(l)
		defer stop()
		p.ok(errors.Join(l.Start(net), l.Close()))
		if p.open(p.b); p.settled(p.b).Pact.Held() {
			t.Error("the second start holds the pact again")
		}
	})
}

func TestLoneMemberWithOlderRaftLogIsRefused(t *testing.T) {
	onPair(t, func(t *testing.T, p twins) {
		p.ok(p.log(p.a).Pair().Demote(t.Context(), p.b))
		synctest.Wait()
		p.close(p.a)
		l, err := Open(t.Context(), p.options(p.a))
		p.ok(err)
		defer l.Close()
		p.ok(l.writePact(p.a, Pact{Partner: p.b, Index: 1000}))
		net, stop := p.network(l)
		defer stop()
		if err := l.Start(net); !errors.Is(err, drivers.ErrCorrupt) {
			t.Errorf("got %v", err)
		}
	})
}

func TestPartnerThatGetsOnlyHeartbeatsIsLost(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		p := twins{cluster: newCluster(t)}
		p.witnessed = true
		p.fabric.loses = func(m *raftpb.Message) bool { return len(m.Entries) > 0 }
		p.found(2)
		if id, _ := p.leader(0); !p.settled(id).Lost {
			t.Error("the leader waits for ever")
		}
	})
}

// The time is simulated. An ordinary election begins after ten ticks at the earliest.
func TestRefusedFollowersElectEarly(t *testing.T) {
	simtime.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.found(3)
		c.put(10)
		old, l := c.leader(0)
		_, term, _, _ := l.Leader()
		first, second := old%3+1, (old+1)%3+1
		c.fabric.mu.Lock()
		c.fabric.cut[[2]uint64{old, first}] = true
		c.fabric.mu.Unlock()
		for range 50 {
			c.log(first).Refused(old)
			time.Sleep(l.opts.HeartbeatInterval)
		}
		if _, now, leading, _ := l.Leader(); !leading || now != term {
			t.Fatal("one bad link has unseated the leader")
		}
		c.close(old)
		c.log(first).Refused(old)
		c.log(second).Refused(old)
		time.Sleep(5 * l.opts.HeartbeatInterval)
		if _, now, _, _ := c.log(second).Leader(); now == term {
			t.Error("no election has begun")
		}
	})
}

// The partner's log has the entry by which this member once went alone. An older copy must not follow it, and go alone again.
func TestOldCopyDoesNotReplayItsTimeAlone(t *testing.T) {
	onPair(t, func(t *testing.T, p twins) {
		image := t.TempDir()
		synctest.Wait()
		p.ok(os.CopyFS(image, os.DirFS(p.dirs[p.a])))
		p.ok(p.log(p.a).Pair().Demote(t.Context(), p.b))
		p.put(2 * maxMessage) // the promotion comes in a later message
		p.promote()
		p.makePact("second")
		p.close(p.a)
		p.ok(p.log(p.b).Pair().Won(t.Context(), "second"))
		p.putWithout(p.a, 10)
		p.dirs[p.a] = image
		p.open(p.a)
		if s, err := p.settled(p.a), p.log(p.a).Failure(); s.Solo() || !errors.Is(err, drivers.ErrCorrupt) {
			t.Errorf("the old copy has %+v, and the failure %v", s, err)
		}
	})
}

// A partner without pre-votes asks for votes that it cannot get. Each request restarts the timer of the only member that can win.
func TestRefusedPartnerDelaysNoElection(t *testing.T) {
	onPair(t, func(t *testing.T, p twins) {
		p.fabric.isolate(p.a, true)
		p.settled(p.a)
		synctest.Wait()
		p.fabric.isolate(p.a, false)
		l := p.log(p.a)
		_, term, _, _ := l.Leader()
		p.ok(l.Deliver(&raftpb.Message{Type: raftpb.MsgVote.Enum(), From: &p.b, To: &p.a, Term: new(term + 1)}))
		time.Sleep(l.opts.ElectionTimeout / 2)
		if leader, _, _, _ := l.Leader(); leader != p.a {
			t.Errorf("member %d leads, want %d", leader, p.a)
		}
	})
}

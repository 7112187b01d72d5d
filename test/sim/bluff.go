package sim

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// This file calls the bluff: it asks for the status at an awkward moment, and tests a promise that the status has made. No fault begins
// between the question and the test. mistakes.go has what the operator may have done wrong before.

const (
	callsBluff    = "the bluff is called"
	promiseStatus = "the status promises only what holds"
	// serveBound lets an election end that a past fault has caused.
	serveBound = 10 * time.Second
	// statusBound has the time for two rounds of members that do not answer.
	statusBound = 20 * time.Second
)

// bluff has a client that writes marks, and remembers when each was acknowledged.
type bluff struct {
	*world
	stopWriting func()
	// correct ends the operator's mistake, if there is one. It may be called twice.
	correct func()

	mu    sync.Mutex
	acked map[mark]time.Time
}

func (w *world) newBluff() *bluff {
	b := &bluff{world: w, correct: func() {}, acked: map[mark]time.Time{}}
	b.stopWriting = background(func() { _ = b.write(pick(w.dice, w.members()...)) }, pick(w.dice, 700*time.Millisecond, 5*time.Second, time.Hour))
	return b
}

func (b *bluff) write(n *node) error {
	m, err := b.tryMark(n)
	if err == nil {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.acked[m] = time.Now()
	}
	return err
}

func (b *bluff) ackedBefore(t time.Time) (marks []mark) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for m, at := range b.acked {
		if at.Before(t) {
			marks = append(marks, m)
		}
	}
	return marks
}

// end follows the remedies until all promises have returned.
func (b *bluff) end() {
	b.stopWriting()
	b.correct()
	b.settle()
	b.checkKept(promiseDurable, b.ackedBefore(time.Now())...)
	b.inDisaster.Store(false)
}

// bluffInFounding asks while the servers start for the first time.
func (w *world) bluffInFounding() {
	b := w.newBluff()
	defer b.end()
	servers := shuffled(w.dice, w.servers())
	early := 1 + w.dice.intN(len(servers))
	w.amidFaults(func() { w.enableAll(servers[:early]) })
	b.correct = sync.OnceFunc(func() { w.enableAll(servers[early:]) })
	if w.dice.chance(60) {
		b.correct()
	}
	b.call(condition.Promises...)
}

// callBluff asks after faults, during a resize, or after a mistake.
func (w *world) callBluff() {
	b := w.newBluff()
	defer b.end()
	sizes := slices.DeleteFunc(w.plan.sizes(), func(size int) bool { return size == len(w.members()) })
	switch moment := w.dice.intN(5); {
	case moment == 0:
		w.round(2 * time.Second)
	case moment == 1 && w.plan.peers && !w.plan.invitations:
		size := pick(w.dice, sizes...)
		w.insist(fmt.Sprint("member resize ", size))
		w.size.Store(int64(size))
	case moment == 1 && len(sizes) > 0: // each further step of the operator would void the other promises
		var operator sync.WaitGroup
		defer operator.Wait()
		operator.Go(func() { w.resizeTo(pick(w.dice, sizes...)) })
		b.call(condition.Serves, condition.Restart)
		return
	default:
		b.makeMistake()
	}
	b.call(condition.Promises...)
}

// call tests one of these promises, as soon as the status makes it.
func (b *bluff) call(promises ...condition.Promise) {
	for _, p := range shuffled(b.dice, promises) {
		for range 4 {
			b.dice.sleep(0, 300*time.Millisecond, 3*time.Second)
			s, _ := b.status() // a status without an answer promises nothing
			if took := time.Since(s.asked); took > statusBound {
				b.fail(promiseStatus, "the status has taken %v", took)
			}
			if s.promise(p).State == condition.NotSetUp {
				break
			}
			if s.keeps(p) {
				b.tell("the status promises: %s", p)
				b.reach("bluff: " + string(p))
				bluffTests[p](b, s)
				return
			}
		}
	}
}

var bluffTests = map[condition.Promise]func(*bluff, status){
	condition.Serves: (*bluff).testServes, condition.Restart: (*bluff).testRestart,
	condition.Failover: (*bluff).testFailover, condition.Restore: (*bluff).testRestore,
}

func (b *bluff) demand(bound time.Duration, what string, try func() error) {
	if err := b.eventually(bound, try); err != nil {
		b.fail(promiseStatus, "%s: %v", what, err)
	}
}

func (b *bluff) demandWrite(bound time.Duration, what string, nodes []*node) {
	b.demand(bound, what, func() (all error) {
		for _, n := range nodes {
			err := b.write(n)
			if err == nil || b.isFull(err) {
				return nil
			}
			all = errors.Join(all, fmt.Errorf("%s: %w", n, err))
		}
		return all
	})
}

// demandAnswers makes a new connection to each member that has answered the status, and is still wanted.
func (b *bluff) demandAnswers(bound time.Duration, s status) {
	for _, n := range b.nodes {
		b.demand(bound, "a new connection to "+n.name, func() error {
			silent := slices.ContainsFunc(s.Members, func(m statusMember) bool { return m.Name == n.name && m.Error != "" })
			if silent || !s.hasVoter(n) || !slices.Contains(b.members(), n) {
				return nil
			}
			conn := b.connect(n)
			defer conn.Close()
			b.logInAgain(n)
			_, err := call(pb.NewClusterClient(conn).MemberList, &pb.MemberListRequest{Linearizable: true})
			return err
		})
	}
}

// testServes demands a write at some member. The promise says nothing about the others, even if they have answered the status.
func (b *bluff) testServes(status) {
	b.demandWrite(serveBound, "it does not serve", b.members())
}

func (b *bluff) testRestart(s status) {
	served := s.keeps(condition.Serves) || b.write(b.nodes[0]) == nil
	var down ends
	for _, n := range shuffled(b.dice, b.nodes) {
		down = append(down, pick(b.dice, n.shutDown, func() func() { return n.crash(simdisk.PowerCut) })())
	}
	down.all()
	for _, n := range b.nodes {
		b.demand(writeBound, "the start of "+n.name, func() error {
			if s.hasVoter(n) && slices.Contains(b.members(), n) && n.store() == nil {
				return errors.New("it has not loaded its store")
			}
			return nil
		})
	}
	if served {
		b.demandWrite(writeBound, "it has not survived a restart", b.members())
		b.demandAnswers(writeBound, s)
	}
}

func (b *bluff) testFailover(status) {
	n := b.oftenLeader(b.members())
	b.tell("%s is destroyed", n)
	n.wipe()
	b.demandWrite(writeBound, "it has not survived the loss of "+n.name, without(b.members(), n))
	n.setMistake()
	b.issueCertificate(n)
	b.replace(n)
}

func (b *bluff) testRestore(s status) {
	b.inDisaster.Store(true)
	b.wipeAll()
	b.cutPowerOfShare()
	b.stopWriting()
	promised := b.ackedBefore(s.asked.Add(-time.Duration(s.promise(condition.Restore).LagSeconds) * time.Second))
	clear(b.acked)
	b.restore()
	b.correct()
	b.enableAll(b.servers())
	b.checkKept(promiseStatus, promised...)
}

package sim

import (
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	lostwrites "github.com/keelson-io/keelson/internal/cluster/equals/loss"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/sim/simdb"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

var databaseDisasters = []event{
	{kind{"a failover loses writes", onSharedLog}, (*world).loseCommits},
	{kind{"a failover loses writes that one server knows", func(p *plan) bool { return p.shared && p.size > 1 }}, (*world).loseCommitsOfOne},
	{kind{"the only server that knows of a loss stops", onSharedLog}, (*world).stopAfterLoss},
	{kind{"any server compacts while the backup is unreachable", func(p *plan) bool { return p.shared && backedUp(p) }}, (*world).compactUnshipped},
	{kind{"the database fills up", crampedDatabase}, (*world).fillDatabase},
	{kind{"compacted writes exceed the quota", crampedDatabase}, (*world).churnDatabase},
}

const promiseRoom = "compacted entries make room before the quota stops writes"

func crampedDatabase(p *plan) bool { return p.shared && p.smallQuota }

// forkDatabase makes a standby that receives nothing more. It returns a mark that the standby has.
func (w *world) forkDatabase() (kept mark, standby simdb.State) {
	kept = w.mark(w.members()...)
	w.checkKept(promiseDurable, kept)
	return kept, w.db.State()
}

// promote returns the state of the old primary.
func (w *world) promote(standby simdb.State) (old simdb.State) {
	w.tell("the database fails over")
	w.db.Move()
	w.db.FailOver(func(primary simdb.State) simdb.State {
		old = primary
		return standby
	}, w.dice.chance(50))
	return old
}

// isRaised reports whether a revision is from after a raise that has followed a mark. A server raises the revision by itself if its
// backup shows a loss, which settles that loss.
func isRaised(revision int64, since mark) bool {
	return revision > since.revision+lineage.UnattendedDistance/2
}

// checkRefuses demands that servers which know of a loss answer no request before a raise.
func (w *world) checkRefuses(lost mark, nodes ...*node) {
	for _, n := range nodes {
		if c, err := w.tryContents(n); err == nil && !isRaised(c.Header.Revision, lost) {
			w.fail(promiseNoSilentLoss, "%s serves revision %d, although %s of revision %d is lost", n, c.Header.Revision, lost.key, lost.revision)
		}
		if m, err := w.tryMark(n); err == nil && !isRaised(m.revision, lost) {
			w.fail(promiseRaise, "%s acknowledges revision %d, although %s of revision %d is lost", n, m.revision, lost.key, lost.revision)
		}
	}
}

// awaitLossEverywhere demands that each server reports the loss and refuses, also after a restart.
func (w *world) awaitLossEverywhere(lost mark) {
	for again := true; again; {
		for _, n := range w.members() {
			w.awaitReport(promiseNoSilentLoss, []*node{n}, condition.WritesLost)
		}
		w.checkRefuses(lost, w.members()...)
		if again = w.dice.chance(40); again {
			time.Sleep(5 * time.Second) // a server reports the loss before it has marked the log
			w.tell("all servers lose their power")
			w.cutAllPowerNow()()
		}
	}
}

// acceptLostCommits does what keelson datastore accept does.
func (w *world) acceptLostCommits(kept, lost mark) {
	w.tell("$ keelson datastore accept")
	shell := w.net.Host(clientHost).Start()
	defer shell.Kill()
	w.await("the acceptance", func() error {
		log, err := w.openDatabase(context.Background(), shell, nil)
		if err == nil {
			_, err = lostwrites.Accept(context.Background(), log, 0, time.Now())
			log.Close()
		}
		return err
	})
	w.checkGoesOn(kept, lost)
}

// checkGoesOn demands that the servers serve what the database has kept, above the revisions that it has lost.
func (w *world) checkGoesOn(kept, lost mark) {
	w.checkKept(promiseDurable, kept)
	w.checkWentBack(lost, w.members()...)
	if hasBackups(w.plan) {
		time.Sleep(3 * time.Minute) // the backups may report buried writes
	}
}

// loseCommits loses writes that all servers have seen. The new primary may lose the record of that too.
func (w *world) loseCommits() {
	kept, standby := w.forkDatabase()
	lost := w.mark(w.members()...)
	w.checkKept(promiseDurable, lost)
	oldPrimary := w.promote(standby)
	w.dice.sleep(0, 2*time.Second)
	w.checkRefuses(lost, w.members()...)
	if w.dice.chance(40) {
		w.awaitReport(promiseNoSilentLoss, w.members(), condition.WritesLost)
		w.promote(standby)
		time.Sleep(5 * time.Second)
	}
	w.awaitLossEverywhere(lost)
	if w.dice.chance(70) {
		w.acceptLostCommits(kept, lost)
		return
	}
	w.tell("the address leads to the old primary again")
	w.promote(oldPrimary)
	w.checkKept(promiseDurable, kept, lost)
}

// loseCommitsOfOne loses writes that only one server has seen. It is away while the others write, and perhaps compact, another history.
func (w *world) loseCommitsOfOne() {
	kept, standby := w.forkDatabase()
	knowing := pick(w.dice, w.members()...)
	others := without(w.members(), knowing)
	var down ends
	for _, n := range others {
		down = append(down, n.crash(simdisk.PowerCut))
	}
	lost := w.mark(knowing)
	back := w.pause(knowing)
	w.promote(standby)
	down.all()
	for range w.dice.intN(4) {
		rival := w.mark(others...)
		if w.dice.chance(50) {
			w.tell("the others compact at %d", rival.revision)
			_, _ = call(pb.NewKVClient(others[0].conn).Compact, &pb.CompactionRequest{Revision: rival.revision}) // it only varies the history
			w.dice.sleep(time.Minute)
		}
	}
	back()
	w.checkRefuses(lost, knowing)
	if hasBackups(w.plan) {
		time.Sleep(time.Minute)
		if c, err := w.tryContents(knowing); err == nil && isRaised(c.Header.Revision, lost) {
			w.awaitReport(promiseNoSilentLoss, w.nodes, condition.BuriedWrites, condition.BuriedSnapshot)
			w.checkWentBack(lost, w.members()...)
			return
		}
	}
	w.awaitLossEverywhere(lost)
	w.acceptLostCommits(kept, lost)
}

// stopAfterLoss stops the only server that has seen the lost writes, before it has noticed the failover. Its knowledge must outlast it.
// If it is killed instead, only the database's new timeline shows that writes may be lost.
func (w *world) stopAfterLoss() {
	kept, standby := w.forkDatabase()
	knowing := pick(w.dice, w.members()...)
	var down ends
	for _, n := range without(w.members(), knowing) {
		down = append(down, n.crash(simdisk.PowerCut))
	}
	lost := w.mark(knowing)
	if w.dice.chance(50) {
		w.tell("%s is killed", knowing)
		down = append(down, knowing.crash(simdisk.Kill))
		w.promote(standby)
		down.all()
		w.checkGoesOn(kept, lost)
		return
	}
	w.promote(standby)
	w.dice.sleep(0, 0, time.Second)
	w.tell("%s is stopped", knowing)
	append(down, knowing.shutDown()).all()
	w.awaitLossEverywhere(lost)
	w.acceptLostCommits(kept, lost)
}

// fillDatabase overwrites one key until the quota stops it. The remedy must then work through any server, also one that does not lead.
func (w *world) fillDatabase() {
	key, n := []byte(markPrefix+"filler"), pick(w.dice, w.members()...)
	w.await("the alarm NOSPACE", func() (err error) {
		for i := 0; err == nil && i < 100; i++ {
			_, err = call(pb.NewKVClient(n.conn).Put, &pb.PutRequest{Key: key, Value: make([]byte, w.plan.quota()/40)})
		}
		if err == nil {
			return fmt.Errorf("%s still takes writes", n)
		}
		return unless(err, rpctypes.ErrGRPCNoSpace.Error())
	})
	for _, n := range w.members() {
		if w.dice.chance(50) {
			w.abandonCompaction(n)
		}
	}
	n = pick(w.dice, w.members()...)
	w.insist("reclaim --endpoints=" + n.clientURL())
	w.mark(n)
	w.checkRoster(w.members())
}

// abandonCompaction gives up a physical compaction at any of its steps, as a client with a short timeout does.
func (w *world) abandonCompaction(n *node) {
	revision := w.contents(n).Header.Revision - int64(w.dice.intN(10))
	ctx, cancel := context.WithTimeout(context.Background(), w.dice.upTo(pick(w.dice, 30*time.Millisecond, time.Second)))
	defer cancel()
	_, err := pb.NewKVClient(n.conn).Compact(ctx, &pb.CompactionRequest{Revision: revision, Physical: true})
	w.tell("%s compacts at %d: %v", n, revision, err)
}

// churnDatabase writes twice the quota through one server, and compacts as it goes. The live data stay small.
func (w *world) churnDatabase() {
	n, pause := pick(w.dice, w.members()...), pick(w.dice, 0, 0, time.Second)
	w.insist("reclaim --endpoints=" + n.clientURL())
	w.checkRoster(w.members())
	w.tell("a client of %s writes and compacts", n)
	kv := pb.NewKVClient(n.conn)
	for range 80 {
		w.await("a write by "+n.name, func() error {
			w.logInAgain(n)
			put, err := call(kv.Put, &pb.PutRequest{Key: []byte(markPrefix + "filler"), Value: make([]byte, w.plan.quota()/40)})
			if errors.Is(err, rpctypes.ErrGRPCNoSpace) {
				w.fail(promiseRoom, "%s refuses a write: %v", n, err)
			}
			if err == nil {
				_, err = call(kv.Compact, &pb.CompactionRequest{Revision: put.Header.Revision})
			}
			return err
		})
		time.Sleep(pause)
	}
}

// compactUnshipped asks each server for a physical compaction of writes that the backup lacks. Only the leader knows that it lacks them.
func (w *world) compactUnshipped() {
	first := w.uploadedMark(w.members()...)
	var away ends
	for _, n := range w.members() {
		away = append(away, w.cutFromPlace(n))
	}
	for _, n := range shuffled(w.dice, w.members()) {
		kv := pb.NewKVClient(n.conn)
		var put *pb.PutResponse
		for range 3 {
			w.await("a write by "+n.name, func() (err error) {
				w.logInAgain(n)
				put, err = call(kv.Put, &pb.PutRequest{Key: []byte(markPrefix + "overwritten")})
				return err
			})
		}
		w.tell("%s compacts at %d", n, put.Header.Revision)
		w.await("the compaction", func() error { // the scrub may outlast the first call
			_, err := call(kv.Compact, &pb.CompactionRequest{Revision: put.Header.Revision, Physical: true})
			return unless(err, rpctypes.ErrGRPCCompacted.Error())
		})
		w.dice.sleep(10 * time.Second)
	}
	away.all()
	last := w.uploadedMark(w.members()...)
	for revision := first.revision; revision < last.revision; revision++ {
		if !w.backupHas(revision) && !w.mayHaveGaps() {
			w.fail(promiseMoments, "the backup lacks revision %d", revision)
		}
	}
}

package sim

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// These are the promises that this package checks. Package load has those of requests, watches, leases and locks.
const (
	promiseProgress     = "there is progress once the faults end"
	promiseMajority     = "a majority serves"
	promiseKeepsRunning = "a server does not exit or panic"
	promiseDurable      = "no acknowledged write is lost"
	promiseOneHistory   = "two histories are never served in silence"
	promiseNoSilentLoss = "newer data are never passed over in silence"
	promiseNoEmptyStore = "a store begins only if nothing shows an earlier one"
	promiseRaise        = "a store that goes back gives out no revision again"
	promiseNoFalseAlarm = "a harmless event raises no alarm"
	promiseMoments      = "past moments equal the model"
	promiseLogin        = "authentication stays on"
	promiseSimulator    = "the simulator works"
)

const (
	// progressBound is how long anything may take without a fault. The slowest waits are those for five listings of the bucket.
	progressBound = 8 * time.Minute
	// writeBound is how long a majority may take to accept a write.
	writeBound = time.Minute
)

// eventually repeats try until it succeeds, or has failed for the bound without any fault.
func (w *world) eventually(bound time.Duration, try func() error) error {
	for began := time.Now(); ; time.Sleep(min(200*time.Millisecond+time.Since(began)/5, 10*time.Second)) {
		w.haltForAudit()
		if err := try(); err == nil || min(time.Since(began), w.calmFor()) > bound {
			return err
		}
	}
}

// await demands that try succeeds in the end.
func (w *world) await(what string, try func() error) {
	if err := w.eventually(progressBound, try); err != nil {
		w.failAndAudit(promiseProgress, "waiting for %s: %v", what, err)
	}
}

// probeAny returns nil if one of the servers writes and reads.
func (w *world) probeAny(nodes []*node) (err error) {
	for _, n := range shuffled(w.dice, nodes) {
		ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
		failed := w.era.Load().Probe(ctx, n.index)
		cancel()
		if failed == nil {
			return nil
		}
		err = errors.Join(err, fmt.Errorf("%s: %w", n, failed))
	}
	return err
}

// awaitWrite demands that one of the servers soon accepts a write.
func (w *world) awaitWrite(nodes ...*node) {
	if err := w.eventually(writeBound, func() error { return w.probeAny(nodes) }); err != nil {
		w.failAndAudit(promiseProgress, "no write by %v: %v", nodes, err)
	}
}

// isWhole returns nil if exactly the wanted members vote, and each of them serves.
func (w *world) isWhole() error {
	members := w.members()
	for _, n := range members {
		list, err := call(pb.NewClusterClient(n.conn).MemberList, &pb.MemberListRequest{Linearizable: true})
		if err == nil {
			_, err = call(pb.NewKVClient(n.conn).Range, &pb.RangeRequest{Key: []byte("/")})
		}
		if err != nil {
			return fmt.Errorf("%s: %w", n, err)
		}
		if len(list.Members) != len(members) || slices.ContainsFunc(list.Members, (*pb.Member).GetIsLearner) {
			return fmt.Errorf("%s lists %v", n, list.Members)
		}
		if w.plan.witness && n.side().Voters != len(members) {
			return fmt.Errorf("%s has %+v", n, n.side())
		}
	}
	if w.isPair() {
		return w.hasPact()
	}
	return nil
}

func (w *world) awaitWhole() { w.await("all members", w.isWhole) }

// outages take one member away, and leave the others alone.
var outages = []fault{
	{kind{name: "isolation"}, (*world).isolate},
	{kind{name: "one-way cut"}, (*world).cutOneWay},
	{kind{name: "pause"}, (*world).pause},
	{kind{name: "stalled disk"}, (*world).stallDisk},
	{kind{name: "full disk"}, (*world).fillDisk},
	suddenPowerCut,
}

var suddenKill, suddenPowerCut = sudden(simdisk.Kill), sudden(simdisk.PowerCut)

func sudden(how simdisk.Loss) fault {
	return fault{kind{name: how.String()}, func(_ *world, n *node) func() { return n.crash(how) }}
}

// checkService runs one check between two rounds of faults. Most need a whole cluster, and are left out while the operator is busy.
func (w *world) checkService() {
	if w.dice.chance(35) {
		w.awaitWrite(w.nodes...)
	}
	select {
	case w.busy <- struct{}{}:
		defer func() { <-w.busy }()
		if w.plan.shared {
			w.checkEquals()
			return
		}
		if distant(w.plan) && w.dice.chance(60) {
			pick(w.dice, w.checkFlights, w.checkFlights, w.checkFlights, w.resizeInFlight)()
			return
		}
		pick(w.dice, w.checkMajorityServes, w.checkOvertakenReads, w.checkHandOver, w.checkPlannedStop, w.checkShrinking,
			w.checkStopAfterCut, w.checkStopAfterReturn)()
	default:
	}
}

// checkHandOver interrupts a change of the leader in a whole cluster. Amid other faults a cluster is seldom fit for one.
func (w *world) checkHandOver() {
	if w.size.Load() > 1 {
		w.awaitWhole()
		w.inject(pick(w.dice, interruptedStop, interruptedStop, silentLeader), pick(w.dice, w.members()...), func() {})
	}
}

// checkMajorityServes demands writes during the outage of one member.
func (w *world) checkMajorityServes() {
	if w.isPair() {
		w.checkFailover()
		return
	}
	outage := pick(w.dice, outages...)
	if w.size.Load() < 3 || w.excused(deafWithoutPreVote, outage.name == "one-way cut" && w.plan.has(noPreVote)) {
		return
	}
	w.awaitWhole()
	away := w.oftenLeader(w.members())
	w.inject(outage, away, func() {
		w.dice.sleep(5 * time.Second)
		for _, n := range without(w.members(), away) {
			for began := time.Now(); ; time.Sleep(500 * time.Millisecond) {
				err := w.probeAny([]*node{n})
				if err == nil || w.isFull(err) {
					break
				}
				if time.Since(began) > writeBound {
					w.failAndAudit(promiseMajority, "only %s is away, but %v", away, err)
				}
			}
		}
	})
	w.reach(pathMajorityServes)
}

var (
	// historyAlarms say that the store has gone back, or has two histories. Outside of a disaster they are false alarms.
	historyAlarms = []condition.Name{
		condition.BuriedWrites, condition.BuriedSnapshot, condition.BackupRival, condition.RivalCluster, condition.Superseded,
		condition.BackupInUse, condition.WrongVolume, condition.BackupLost, condition.WritesLost, condition.SourceChanged,
	}
	damageAlarms = []condition.Name{condition.DamagedValue, condition.DamagedMember, condition.Corrupt}
)

// noteCondition is called when a server begins to report a condition.
func (w *world) noteCondition(n *node, name condition.Name, text string) {
	w.reach("condition: " + string(name))
	if c := w.copies.Load(); c != nil {
		c.note(text)
	}
	ofHistory, ofDamage := slices.Contains(historyAlarms, name), slices.Contains(damageAlarms, name)
	if ofHistory || ofDamage {
		w.tell("%s reports %s", n, name)
	}
	if name == condition.BackupLost && w.namesMovedSnapshots(text) {
		return
	}
	if (ofHistory || ofDamage && !w.mayReportDamage(n, name)) && !w.beyondFaultModel() {
		go w.failAndAudit(promiseNoFalseAlarm, "%s reports %s: %s", n, name, text)
	}
}

// noteDamage is called when a member with --peers finds its files damaged. It may then join anew without any condition.
func (w *world) noteDamage(n *node) {
	if !n.damaged.Load() && !w.beyondFaultModel() {
		go w.failAndAudit(promiseNoFalseAlarm, "%s has a sound disk, but finds its data damaged: see %s", n, logFile)
	}
}

// awaitReport demands that one of the servers reports one of the conditions.
func (w *world) awaitReport(promise string, nodes []*node, names ...condition.Name) {
	err := w.eventually(progressBound, func() error {
		if slices.ContainsFunc(nodes, func(n *node) bool { return n.reports(names...) }) {
			return nil
		}
		return fmt.Errorf("none of %v reports any of %v", nodes, names)
	})
	if err != nil {
		w.fail(promise, "%v", err)
	}
}

// demandRefusal repeats a request until it gets the refusal. An answer breaks the promise.
func (w *world) demandRefusal(promise, otherwise string, refusal error, request func() error) {
	w.await(fmt.Sprintf("the refusal %q", refusal), func() error {
		err := request()
		if err == nil {
			w.fail(promise, "%s", otherwise)
		}
		return unless(err, refusal.Error())
	})
}

func (w *world) checkLoginIsNeeded() {
	if !w.login.wanted.Load() {
		return
	}
	for _, n := range w.members() {
		anonymous := w.dial(n)
		w.demandRefusal(promiseLogin, n.name+" answers a client without a token", rpctypes.ErrGRPCUserEmpty, func() error {
			_, err := call(pb.NewKVClient(anonymous).Range, &pb.RangeRequest{Key: []byte("/"), Serializable: true})
			return err
		})
		anonymous.Close()
	}
}

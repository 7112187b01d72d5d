package sim

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/host"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/test/kit/testcert"
	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// Hosts
//
// A seed from firstHostSeed on runs keelson host on one machine, with two stores. The clients of the eras use the first. Between two eras
// the operator restores that store, migrates older data over it, or recovers both after a loss of the disk.
// The second store has few clients, so it is often unloaded.

const (
	firstHostSeed = 20_000_000_000
	// The stores admit the clients of the same names.
	busyStore, quietStore = "busy", "quiet"

	promiseWholeRestore = "a host's store has its old data or the restored data, and a restore that has succeeded lasts"
	promiseNeighbour    = "a restore leaves the host's other stores alone"

	pathHostRestored  = "host: a store is restored"
	pathHostUnchanged = "host: a failed restore leaves the old data"
	pathHostUnheard   = "host: a restore succeeds without a response"
	pathHostRecovered = "host: all stores are recovered"
)

func hostPaths() []string {
	return []string{pathHostRestored, pathHostUnchanged, pathHostUnheard, pathHostRecovered}
}

// A host has no members, and does not ask machine.Machine for the time. So it has only these rows of the tables.
var (
	hostFeatures = []string{"snapshots", "encryption", "share", "small buffers", "short Raft log", history, "patrol", "progress notifications"}
	hostFaults   = slices.Concat(namesOf(shareFaults), []string{
		"delay", "broken connections", "pause", "restart", "kill", "power cut", "power cut of all", "stalled disk", "power cut in a stall",
		"slow disk", "I/O errors", "failing reads", "full disk", flakyBucket, "cut from the bucket",
	})
)

func newHostPlan(seed uint64) *plan {
	d := newDice(seed, 0)
	p := &plan{
		hosted: true, size: 1, machines: 1, shrink: 1, syncTime: pick(d, syncTimes...), interval: pick(d, time.Second, 5*time.Second),
		keepFor: 24 * time.Hour, length: 15 * time.Second, lull: 4 * time.Second, longestFault: 10 * time.Second,
	}
	p.chooseFeatures(seed, rowsNamed(features, hostFeatures))
	p.seams = choose(seed, p, seams, pick(d, 0, 2, 4))
	p.faults = choose(seed, p, rowsNamed(faults, hostFaults), 4)
	return p
}

// hosting has a world for each store of a host. They share the plan and the machine.
type hosting struct {
	*world
	quiet *world
}

// hostStores never returns.
func (r *run) hostStores() {
	w := r.newWorld(newHostPlan(r.seed))
	go r.keepTime(func() { r.fail(promiseProgress, "the run does not end") })
	w.tell("seed %d: a host: %v", r.seed, w.plan)
	w.build()
	h := hosting{w, r.newWorld(w.plan)}
	h.quiet.size.Store(1)
	h.quiet.nodes = []*node{{name: quietStore, conn: w.dial(w.nodes[0], w.asClient(quietStore), grpc.WithIdleTimeout(2*time.Second))}}
	w.amidFaults(func() {
		w.nodes[0].enable()
		w.storeID, h.quiet.storeID = h.create(busyStore), h.create(quietStore)
	})
	w.runEra(w.plan.length)
	for _, disaster := range shuffled(w.dice, []event{
		{kind{name: "a store is restored"}, func(*world) { h.restore(restoreCommand) }},
		{kind{name: "a store is replaced"}, func(*world) { h.restore(h.replaceCommand) }},
		{kind{name: "the host's disk is lost"}, func(*world) { h.recover() }},
	}) {
		w.memory.forget()
		w.perform("disaster", disaster)
		w.runEra(w.plan.length / 4)
	}
	w.haltForAudit()
	w.exit()
}

func (w *world) asClient(name string) grpc.DialOption {
	cert := w.files.ca.Client(name, lasting).TLS()
	return grpc.WithTransportCredentials(credentials.NewTLS(&tls.Config{RootCAs: w.files.ca.Pool(), Certificates: []tls.Certificate{cert}}))
}

func (w *world) writeAdminFiles() {
	ca := testcert.Root("administrators", lasting)
	w.must(errors.Join(ca.Write(w.files.path("admin-ca")), ca.Client("operator", lasting).Write(w.files.path("operator"))))
}

func (w *world) adminVariables() []string {
	own := w.files.path("operator")
	return []string{"ETCDCTL_CERT=" + own + ".crt", "ETCDCTL_KEY=" + own + ".key", "ETCDCTL_CACERT=" + w.files.path("ca.crt")}
}

func (w *world) hostFlags(n *node) []string {
	own := w.files.path(n.name)
	return slices.Concat(w.backupFlags(), w.plan.flags, []string{
		"--listen-client-urls=https://0.0.0.0:2379", "--advertise-client-urls=" + n.clientURL(), "--idle-time=3s",
		"--cert-file=" + own + ".crt", "--key-file=" + own + ".key",
		"--trusted-ca-file=" + w.files.path("ca.crt"), "--admin-ca-file=" + w.files.path("admin-ca.crt"),
	})
}

func serveHost(ctx context.Context, opts config.Options, logger *slog.Logger) error {
	h, err := host.Open(ctx, opts, server.Environment{Logger: logger})
	if err != nil {
		return err
	}
	return errors.Join(h.Run(ctx), h.Close())
}

// create returns the ID of a new store.
func (h hosting) create(name string) string {
	h.insist("store create " + name + " --client-name " + name)
	var shown struct{ ID string }
	h.await("the ID of "+name, func() error {
		out, err := h.keelson("store", "show", name, "-w", "json")
		return errors.Join(err, json.Unmarshal([]byte(out), &shown))
	})
	return shown.ID
}

// markAlways keeps writing marks until stop is called. The first result returns those that were acknowledged so far.
func (w *world) markAlways(pause time.Duration) (acknowledged func() []mark, stop func()) {
	var mu sync.Mutex
	var all []mark
	stop = background(func() {
		if m, err := w.tryMark(w.nodes[0]); err == nil {
			mu.Lock()
			defer mu.Unlock()
			all = append(all, m)
		}
	}, pause)
	return func() []mark {
		mu.Lock()
		defer mu.Unlock()
		return slices.Clone(all)
	}, stop
}

// amidCrash runs a command, and often ends the host within one of its next changes of the disk.
func (h hosting) amidCrash(percent int, args ...string) error {
	var crash sync.WaitGroup
	defer crash.Wait()
	if n := h.nodes[0]; h.dice.chance(percent) {
		crash.Go(func() {
			defer h.disturb()()
			how := pick(h.dice, simdisk.Kill, simdisk.PowerCut)
			isStep := func(op disk.Op) bool { return op.Kind != disk.Write }
			n.diskTrap.spring(1+h.dice.intN(pick(h.dice, 60, 200)), 30*time.Second, isStep, func(op disk.Op) {
				h.tell("a %v strikes %s in a %v of %s", how, n, op.Kind, kindOfFile(op.Path))
				time.AfterFunc(h.dice.upTo(restartDelay), n.crash(how))
			})
		})
	}
	h.tell("$ keelson %s", args)
	_, err := h.keelson(args...)
	h.tell("the command returns %.300v", err)
	return err
}

func restoreCommand(revision int64) []string {
	return []string{"store", "restore", busyStore, fmt.Sprint("--to=", revision)}
}

// restore takes the busy store back to a revision of the last era, while clients write to both stores.
func (h hosting) restore(command func(revision int64) []string) {
	n, revision := h.nodes[0], h.earlierRevision()
	last, quietFirst := h.uploadedMark(n), h.quiet.mark(h.quiet.nodes[0])
	args := command(revision)
	marks, stop := h.markAlways(300 * time.Millisecond)
	quietMarks, stopQuiet := h.quiet.markAlways(pick(h.dice, time.Second, 8*time.Second))
	// check reports whether the store has restored data. A mark may be missing only if its client has to list again.
	check := func() (restored bool) {
		acknowledged, c := marks(), h.contents(n)
		for _, m := range acknowledged {
			if !c.has(m) && !lineage.GuessRaised(m.revision, c.Header.Revision) {
				h.fail(promiseWholeRestore, "the store is at revision %d, and lacks %s of revision %d", c.Header.Revision, m.key, m.revision)
			}
		}
		if restored = lineage.GuessRaised(last.revision, c.Header.Revision); restored == c.has(last) {
			h.fail(promiseWholeRestore, "the store is at revision %d, and has %v for %s of revision %d", c.Header.Revision, c.get(last.key), last.key, last.revision)
		}
		if !restored {
			h.checkState(n, h.record.Last())
			return false
		}
		h.checkState(n, revision)
		h.checkCompacted(n, last)
		return true
	}
	crashes := 90
	h.amidFaults(func() {
		h.await("the restore", func() error {
			err := h.amidCrash(crashes, args...)
			if crashes = max(crashes-20, 0); err == nil || h.dice.chance(30) {
				return err // the operator may repeat the command at once
			}
			if h.insist("store resume " + busyStore); !check() {
				h.reach(pathHostUnchanged)
				return err
			}
			h.reach(pathHostUnheard)
			return nil
		})
	})
	if h.dice.chance(50) {
		h.inject(suddenPowerCut, n, func() {})
	}
	stop()
	if !check() {
		h.fail(promiseWholeRestore, "the restore has succeeded, but the store has its old data")
	}
	h.reach(pathHostRestored)
	stopQuiet()
	h.quiet.checkKept(promiseNeighbour, append(quietMarks(), quietFirst)...)
	if next := h.quiet.mark(h.quiet.nodes[0]); isRaised(next.revision, quietFirst) {
		h.fail(promiseNeighbour, "the other store was raised from revision %d to %d", quietFirst.revision, next.revision)
	}
}

// recover gives the host an empty disk. Each store must come back with all that it has uploaded.
func (h hosting) recover() {
	n, other := h.nodes[0], h.quiet.nodes[0]
	safe, quietSafe := h.uploadedMark(n), h.quiet.uploadedMark(other)
	last, quietLast := h.mark(n), h.quiet.mark(other)
	h.wipeAll()
	crashes := 90
	h.amidFaults(func() {
		n.enable()
		h.await("the recovery", func() error {
			defer func() { crashes = max(crashes-30, 0) }()
			return h.amidCrash(crashes, "store", "recover")
		})
	})
	h.checkKept(promiseDurable, safe)
	h.checkRestored(h.record.Last(), last)
	h.quiet.checkKept(promiseDurable, quietSafe)
	h.quiet.checkRaised(other, quietLast)
	h.reach(pathHostRecovered)
}

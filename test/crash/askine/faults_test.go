package askine

import (
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
	"github.com/keelson-io/keelson/test/kit/device"
	"github.com/keelson-io/keelson/test/kit/launch"
)

var (
	faults = flag.Int("faults", 2, "the number of random faults inside each step; 0 tries every call")
	seed   = flag.Uint64("seed", testseed.Value(), "selects the calls")
	only   = flag.Int("call", 0, "try only the call with this number")
)

// A machine has a disk, and a way to fail.
type machine interface {
	// load copies a site to the disk, durably.
	load(*testing.T, *site) *site
	// fail ends the process, if it still runs.
	fail(*server) error
}

type killing struct{}

func (killing) load(t *testing.T, s *site) *site { return s.copyTo(t, t.TempDir()) }
func (killing) fail(v *server) error             { return v.Kill() }

type cutting struct{ *device.Device }

func (c cutting) load(t *testing.T, s *site) *site {
	dir := filepath.Join(c.Dir(), "db")
	assert.OK(t, os.RemoveAll(dir))
	s = s.copyTo(t, dir)
	assert.OK(t, c.Sync())
	return s
}

func (c cutting) fail(v *server) error { return c.CutPower(v.Pid(), v.Exited()) }

func TestKills(t *testing.T) {
	eachStep(t, func(*testing.T) machine { return killing{} })
}

func TestPowerCuts(t *testing.T) {
	eachStep(t, func(t *testing.T) machine {
		d, err := device.New(t.TempDir())
		assert.OK(t, err)
		t.Cleanup(func() { assert.OK(t, d.Close()) })
		return cutting{d}
	})
}

func eachStep(t *testing.T, newMachine func(*testing.T) machine) {
	t.Logf("-seed=%d", *seed)
	for i, step := range steps {
		t.Run(step.name, func(t *testing.T) {
			t.Parallel()
			tr := trial{step: step, machine: newMachine(t), before: newSite(t)}
			tr.outcome = step.prepare(tr.before)
			t.Run("after the step", func(t *testing.T) { tr.run(t, 0) })
			if t.Failed() {
				return
			}
			chosen := choose(rand.New(rand.NewPCG(*seed, uint64(i))), tr.calls)
			for _, n := range chosen {
				t.Run(fmt.Sprint("call ", n), func(t *testing.T) { tr.run(t, n) })
			}
			t.Logf("the step has %d calls; %d of %d faults came inside it; kine started after %d", len(tr.calls), tr.inside, len(chosen)+1, tr.kineStarts)
			if tr.inside == 0 {
				t.Error("no fault came inside the step")
			}
		})
	}
}

// choose returns the numbers of some calls: one from each of several equal parts of the step, and each rename of the file or a store.
func choose(rng *rand.Rand, calls []call) (chosen []int) {
	if *only > 0 {
		return []int{*only}
	}
	parts := len(calls)
	if *faults > 0 {
		parts = min(*faults, parts)
	}
	for i := range parts {
		from, to := i*len(calls)/parts, (i+1)*len(calls)/parts
		chosen = append(chosen, 1+from+rng.IntN(to-from))
	}
	for i, c := range calls {
		if name := filepath.Base(c.file); c.name == "rename" && (name == "state.db" || strings.HasPrefix(name, "state.db.keelson")) {
			chosen = append(chosen, i+1)
		}
	}
	slices.Sort(chosen)
	return slices.Compact(chosen)
}

// A trial has the rounds of one step.
type trial struct {
	step    step
	machine machine
	before  *site
	outcome
	// calls are those of the whole step. They vary a little between the rounds.
	calls              []call
	inside, kineStarts int
}

// run causes a fault before a call of the step, or after the step if holdAt is 0. It then checks the rules.
func (tr *trial) run(t *testing.T, holdAt int) {
	s := tr.machine.load(t, tr.before)
	r := &round{trap: newTrap(t, holdAt), endLoad: func() {}}
	t.Cleanup(r.trap.close)
	r.server = s.prepare(keelson)
	r.Child.Enter = r.trap.install
	tr.step.run(r)
	err := tr.machine.fail(r.server)
	r.endLoad()
	assert.OK(t, err)

	want, calls := tr.outcome, r.trap.counted()
	if r.trap.hasSprung() {
		tr.inside++
		t.Logf("the fault came before the %s of %s", calls[holdAt-1].name, calls[holdAt-1].file)
	} else {
		tr.calls = calls
		want.ignored, want.isFirst = nil, false
	}
	rolledBack := s.copyTo(t, t.TempDir())
	want.checkRecovery(s)
	if want.checkRollback(rolledBack) {
		tr.kineStarts++
	}
}

// checkRecovery checks the rules 1, 2, 4 and 5.
func (o outcome) checkRecovery(s *site) {
	v := s.start(keelson)
	if o.ignored != nil && len(s.setAside()) > 0 {
		o.replaced, s.ledger = new(s.clone()), o.ignored.clone()
	}
	o.rememberReplaced(s)
	v.check().write(3).stop()
	o.checkSetAside(s)
	s.serve(kine).write(1).stop()
}

func (o outcome) checkSetAside(s *site) {
	t := s.t
	stores := s.setAside()
	if o.replaced == nil {
		// A takeover that is repeated sets its first store aside, which has served nobody.
		if len(stores) > 0 && !o.isFirst {
			t.Errorf("a store was set aside: %v", stores)
		}
		return
	}
	if len(stores) == 0 {
		t.Fatal("the previous store is gone")
	}
	old := &site{t: t, ledger: o.replaced.clone()}
	v := old.prepareWith(launch.Options{DataDir: stores[0]})
	assert.OK(t, v.Start(t.Context()))
	v.connect()
	v.check().kill()
}

// checkRollback checks rule 3. It reports whether kine has started.
func (o outcome) checkRollback(s *site) (started bool) {
	t := s.t
	v := s.prepare(kine)
	_, missing := os.Stat(s.store())
	isKines := missing != nil && o.isFirst && len(s.values) > 0
	if started = v.tryStart(); isKines && !started {
		t.Error("kine does not start, although the takeover has made no store")
	} else if started {
		if o.ignored != nil {
			s.ledger = o.ignored.clone()
		}
		v.check()
		if err := s.write(await.Context(t), v.client); errors.Is(err, errWrongResponse) || isKines && err != nil { // otherwise the table may be blocked
			t.Error(err)
		}
		v.stop()
	}
	v = s.start(keelson)
	if o.ignored != nil && !started && len(s.setAside()) > 0 {
		s.ledger = o.ignored.clone()
	}
	o.rememberReplaced(s)
	v.check().kill()
	return started
}

// rememberReplaced holds Keelson to rule 5. The ledger of a reset has no revision, because kine would begin at 1 there.
func (o outcome) rememberReplaced(s *site) {
	if o.replaced != nil {
		s.revision = max(s.revision, o.replaced.revision)
	}
}

package wal

import (
	"errors"
	"flag"
	"fmt"
	"syscall"
	"testing"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/internal/testing/sweep"
)

var (
	seedFlag  = flag.Uint64("seed", 0, "the first seed of the random tests")
	seedsFlag = flag.Uint64("seeds", 200, "how many seeds they try")
)

// simulation is a log on a simulated disk, with its expected states.
type simulation struct {
	d       *testDisk
	o       Options
	a       *actor
	w       *WAL
	m       model   // the current state
	allowed []model // the states that are valid after a crash
	trace   []string
}

func newSimulation(t *testing.T, seed uint64) *simulation {
	d := newDisk(t, seed)
	l := &simulation{d: d, a: &actor{r: d.r, maxData: 2500}}
	l.o = Options{Dir: d.logDir(), SegmentBytes: 256 << d.r.IntN(6), CacheBytes: 1 << d.r.IntN(14), Direct: always}
	l.m = created(Identity{1, seed, seed << 40}, 0, 0, "")
	must(Create(l.o, l.m.id, nil))
	l.allowed = []model{l.m}
	return l
}

func (l *simulation) note(format string, args ...any) {
	l.trace = append(l.trace, fmt.Sprintf("op %d: ", l.d.ops)+fmt.Sprintf(format, args...))
}

// act performs a random action. If the action fails, the log must be unchanged, or the outcome must be reported as unknown.
func (l *simulation) act() error { return l.actOn(l.a.next(l.m)) }

func (l *simulation) actOn(act action) error {
	err := act.do(l.w)
	l.note("%s: %v", act.name, err)
	switch {
	case err == nil:
		l.m = act.after
		if act.sync {
			l.allowed = nil
		}
		l.allowed = append(l.allowed, l.m)
	case l.d.off() || errors.Is(err, drivers.ErrUncertain):
		l.allowed = append(l.allowed, act.after)
		return err
	case errors.Is(err, ErrBroken) || errors.Is(err, drivers.ErrCorrupt):
		return fmt.Errorf("unexpected error: %w", err)
	}
	if l.d.off() {
		return errPower // the power failed while a segment was truncated or deleted
	}
	got, oerr := observe(l.w)
	if oerr != nil && !l.d.off() || got.String() != l.m.String() {
		return fmt.Errorf("after %s (%v), %v:\n got %v\nwant %v", act.name, err, oerr, got, l.m)
	}
	return err
}

// open opens the log and checks that it is in an allowed state.
func (l *simulation) open() error {
	w, err := Open(l.o)
	l.note("open: %v", err)
	if err != nil {
		if errors.Is(err, drivers.ErrCorrupt) {
			return fmt.Errorf("a crash was reported as damage: %w", err)
		}
		return err
	}
	kill(l.w)
	l.w = w
	got, err := observe(w)
	if err != nil {
		if l.d.off() {
			return err
		}
		return fmt.Errorf("cannot be read: %w", err)
	}
	for _, m := range l.allowed {
		if m.String() == got.String() {
			// From now on allow only this state, because Open has made it durable.
			l.m, l.allowed = got, []model{got}
			return nil
		}
	}
	text := ""
	for _, m := range l.allowed {
		text += "\n   " + m.String()
	}
	return fmt.Errorf("found %v\nallowed:%s", got, text)
}

// replace replaces the closed log with a new one.
func (l *simulation) replace() error {
	l.a.n++
	id := Identity{l.m.id.Cluster + 1, l.m.id.Member, l.m.id.Origin + 1}
	index := uint64(l.d.r.IntN(20))
	m := created(id, index, 2, fmt.Sprint(l.a.n))
	if index == 0 {
		m = created(id, 0, 0, "")
	}
	err := Replace(l.o, id, snapshotOf(index, 2, m.snapData))
	l.note("replace: %v", err)
	if err == nil {
		l.m, l.allowed = m, nil
	}
	l.allowed = append(l.allowed, m)
	return err
}

func (l *simulation) powerLoss() {
	l.o.Dir = l.d.powerLoss()
	l.note("power loss")
}

func (l *simulation) discard() {
	kill(l.w)
	l.d.discard()
}

func (l *simulation) fatal(t *testing.T, seed uint64, err error) {
	t.Helper()
	n := max(0, len(l.trace)-40)
	for _, s := range l.trace[n:] {
		t.Log(s)
	}
	t.Fatalf("seed %d: %v", seed, err)
}

// TestPowerLoss runs random actions and cuts the power at random moments, including during Open and Replace.
func TestPowerLoss(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	for seed := *seedFlag; seed < *seedFlag+sweep.Count(*seedsFlag); seed++ {
		l := newSimulation(t, seed)
		for range 8 {
			at := l.d.ops + 1 + l.d.r.IntN(150)
			l.d.fail = func(op int, what disk.Kind) error {
				if op >= at {
					return errPower
				}
				return nil
			}
			if err := l.untilOff(); err != nil {
				l.fatal(t, seed, err)
			}
			l.powerLoss()
		}
		if err := l.open(); err != nil {
			l.fatal(t, seed, err)
		}
		l.discard()
	}
}

// untilOff runs random actions until the power fails.
func (l *simulation) untilOff() error {
	err := l.open()
	for err == nil {
		switch p := l.d.r.IntN(100); {
		case p < 2: // kill -9
			err = l.open()
		case p < 4:
			if err = l.w.Close(); err == nil {
				err = l.open()
			}
		case p < 6:
			if err = l.w.Stop(0); err == nil {
				err = l.open()
			}
		case p < 7:
			if err = l.w.Close(); err == nil {
				err = l.replace()
			}
			if err == nil {
				err = l.open()
			}
		default:
			err = l.act()
		}
	}
	if l.d.off() && !isBad(err) {
		return nil
	}
	return err
}

func isBad(err error) bool { return !errors.Is(err, errPower) }

// TestManyFaults is like TestPowerLoss, but disk operations also fail, once or for a while.
func TestManyFaults(t *testing.T) {
	slow.Test(t)
	t.Parallel()
	broken, failed := 0, 0
	for seed := *seedFlag; seed < *seedFlag+sweep.Count(*seedsFlag); seed++ {
		l := newSimulation(t, seed)
		if err := l.open(); err != nil {
			l.fatal(t, seed, err)
		}
		for range 6 {
			l.faulty()
			for range 60 {
				err := l.act()
				switch {
				case err == nil:
					continue
				case l.d.off():
				case errors.Is(err, drivers.ErrUncertain):
					broken++
					// A broken log must refuse writes.
					if err := l.a.save(l.m).do(l.w); !errors.Is(err, ErrBroken) {
						l.fatal(t, seed, fmt.Errorf("Save = %w, want ErrBroken", err))
					}
				case isFault(err):
					failed++
					continue
				default:
					l.fatal(t, seed, err)
				}
				break
			}
			if err := l.again(); err != nil {
				l.fatal(t, seed, err)
			}
		}
		l.discard()
	}
	if seeds := int(sweep.Count(*seedsFlag)); broken < max(1, seeds/100) || failed < seeds/10 {
		t.Errorf("only %d calls failed and %d broke the log, want more injected faults", failed, broken)
	}
}

func isFault(err error) bool {
	return errors.Is(err, syscall.EIO) || errors.Is(err, syscall.ENOSPC)
}

// faulty makes disk operations fail at random from now on, and cuts the power after a random number of operations.
func (l *simulation) faulty() {
	r := l.d.r
	rate, long := 1+r.IntN(8), r.IntN(3) == 0
	until, errno := 0, syscall.EIO
	if r.IntN(3) == 0 {
		errno = syscall.ENOSPC
	}
	at := l.d.ops + 20 + r.IntN(300)
	l.d.fail = func(op int, what disk.Kind) error {
		if op >= at {
			return errPower
		}
		if op < until {
			return errno
		}
		if r.IntN(100) < rate {
			if long {
				until = op + r.IntN(8)
			}
			return errno
		}
		return nil
	}
}

// The method "again" reopens the log after a power loss, a kill or a clean Close. The first attempts to open the log
// run with injected faults.
func (l *simulation) again() error {
	if l.d.off() || l.d.r.IntN(2) == 0 {
		l.powerLoss()
	} else if l.d.r.IntN(2) == 0 {
		_ = l.w.Close() // Close may fail because of an injected fault
	}
	if l.d.off() {
		l.powerLoss()
	}
	l.faulty()
	for range 3 {
		if l.d.r.IntN(4) == 0 {
			if err := l.replace(); err != nil && !isFault(err) && !errors.Is(err, errPower) {
				return err
			}
		}
		err := l.open()
		if l.d.off() {
			if isBad(err) && err != nil {
				return err
			}
			l.powerLoss()
			l.faulty()
		} else if err != nil && !isFault(err) {
			return err
		}
	}
	l.d.fail = nil
	return l.open()
}

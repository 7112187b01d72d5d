package sim

import (
	"fmt"
	"hash/maphash"
	"runtime"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/keelson-io/keelson/test/sim/simdisk"
)

// Seams
//
// A seam is a place at which a server calls the simulator. A fault at a random time hardly ever meets a window of a millisecond. So
// each round of faults also lies in ambush at the seams that the plan has chosen. It stretches some, and strikes at a few.
//
// The stack of callers tells the sites of a seam apart, so new code needs no list of its steps. The rarer a site is, the likelier
// each visit is struck. A vote thus gets as many blows as an append.
const (
	seamSync     = "at a sync"
	seamChange   = "at a change of a file"
	seamRead     = "at a read"
	seamSend     = "at a send"
	seamShare    = "at the share"
	seamDatabase = "at the database"
)

var seams = []kind{{seamSync, always}, {seamChange, always}, {seamRead, always}, {seamSend, clustered}, {seamShare, onShare}, {seamDatabase, onSharedLog}}

const (
	// A site that has rested for rareAfter is struck at one visit in blowOdds. Each blow there makes the next one less likely.
	rareAfter = 30 * time.Second
	blowOdds  = 5
	// Each round stretches one site in stretchOdds.
	stretchOdds = 3
)

// A site is one way in which the product reaches a seam.
type site struct {
	what    string
	callers [12]uintptr
}

type visits struct {
	last  time.Time
	blows int
}

// ambush is the state of all seams.
type ambush struct {
	running sync.WaitGroup // the blows and stretches

	mu      sync.Mutex
	armed   bool
	blows   int // how many this round has left
	choice  maphash.Seed
	visited map[site]visits
}

// lieInAmbush arms the seams, and allows so many blows. They count as a fault until end is called.
func (w *world) lieInAmbush(blows int) (end func()) {
	a, calm := &w.ambush, w.disturb()
	a.mu.Lock()
	defer a.mu.Unlock()
	a.armed, a.blows, a.choice = true, blows, maphash.MakeSeed()
	return func() {
		a.mu.Lock()
		a.armed = false
		a.mu.Unlock()
		a.running.Wait()
		calm()
	}
}

// judge decides what a visit meets. If it meets anything, the caller must call a.running.Done.
func (a *ambush) judge(d *dice, s site) (blow, stretch bool) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if !a.armed {
		return false, false
	}
	v := a.visited[s]
	rested := min(time.Since(v.last), rareAfter)
	if blow = a.blows > 0 && d.upTo(rareAfter*blowOdds*time.Duration(1+v.blows)) < rested; blow {
		a.blows--
		v.blows++
	}
	a.visited[s] = visits{time.Now(), v.blows}
	if stretch = maphash.Comparable(a.choice, s)%stretchOdds == 0 && d.upTo(2*time.Second) < rested; blow || stretch {
		a.running.Add(1)
	}
	return blow, stretch
}

// pass takes a goroutine of the server through a seam. The operation must fail with the result, which may be one of the given errors.
func (l *life) pass(seam, what string, failures ...syscall.Errno) error {
	n, w := l.node, l.node.w
	if l.killed.Load() || n.index < 0 || !slices.ContainsFunc(w.plan.seams, func(k kind) bool { return k.name == seam }) {
		return nil
	}
	s := site{what: what}
	runtime.Callers(4, s.callers[:])
	blow, stretch := w.ambush.judge(w.dice, s)
	if !blow && !stretch {
		return nil
	}
	defer w.ambush.running.Done()
	defer w.happen("seam", seam)()
	if !blow {
		length := w.dice.upTo(pick(w.dice, 20*time.Millisecond, 300*time.Millisecond, 300*time.Millisecond, 2*time.Second))
		w.logf("%s loses %v in %v", n, length.Round(time.Millisecond), s)
		time.Sleep(length)
		return nil
	}
	w.tell("%s is caught in %v", n, s)
	if len(failures) > 0 && w.dice.chance(30) {
		return l.failOnce(seam, pick(w.dice, failures...))
	}
	w.strikeAtSeam(n)
	return nil
}

// blows returns the faults that begin at once. The likeliest is listed twice.
func blows() []fault {
	return []fault{
		sudden(simdisk.PowerCut), sudden(simdisk.PowerCut), sudden(simdisk.Kill),
		{kind{name: "power cut of all"}, func(w *world, _ *node) func() { return w.cutAllPowerNow() }},
		{kind{name: "isolation"}, (*world).isolate},
		{kind{name: "pause"}, (*world).pause},
	}
}

// strikeAtSeam strikes while the calling goroutine stands still, or just after it has gone on. The rest of the server works meanwhile.
func (w *world) strikeAtSeam(n *node) {
	struck := make(chan struct{})
	w.ambush.running.Go(func() {
		w.dice.sleep(0, 5*time.Millisecond, 3*w.plan.syncTime, 200*time.Millisecond)
		w.inject(pick(w.dice, blows()...), n, func() {
			close(struck)
			w.dice.sleep(0, time.Second, 6*time.Second)
		})
	})
	if w.dice.chance(70) {
		<-struck
	}
}

// failOnce fails one operation. An I/O error in a change ends with a reboot, as in failDisk.
func (l *life) failOnce(seam string, err syscall.Errno) error {
	w := l.node.w
	w.tell("  it fails: %v", err)
	if err == syscall.ENOSPC {
		l.cramped.Store(true)
		return err
	}
	l.diskFailed.Store(true)
	if seam != seamRead {
		w.ambush.running.Go(func() {
			w.dice.sleep(time.Second, 10*time.Second)
			w.inject(sudden(simdisk.PowerCut), l.node, func() {})
		})
	}
	return err
}

// String names the innermost functions of the product.
func (s site) String() string {
	var names []string
	for frames, more := runtime.CallersFrames(s.callers[:]), true; more && len(names) < 5; {
		var f runtime.Frame
		if f, more = frames.Next(); f.Function != "" && !strings.Contains(f.Function, "/test/sim") && !strings.Contains(f.Function, "/base/") {
			names = append(names, f.Function[strings.LastIndex(f.Function, "/")+1:])
		}
	}
	return fmt.Sprintf("%s (%s)", s.what, strings.Join(names, " < "))
}

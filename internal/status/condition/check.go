package condition

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// Part reports all conditions of one part of a server at once. A condition holds while any part reports it, and shows the text
// of the first. A Part is safe for concurrent use.
type Part struct {
	list *List

	mu       sync.Mutex
	reported []Condition
}

// NewPart returns a Part that reports to the list.
func (l *List) NewPart() *Part { return &Part{list: l} }

// Report sets these conditions, and clears the others that the part has reported before.
func (p *Part) Report(conditions ...Condition) { p.reportWhile(context.Background(), conditions) }

// reportWhile is like Report, but returns false instead if ctx has ended. So a late result cannot follow the stop of its check.
func (p *Part) reportWhile(ctx context.Context, conditions []Condition) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if ctx.Err() != nil {
		return false
	}
	for _, c := range conditions {
		p.list.set(p, c)
	}
	for _, old := range p.reported {
		if !slices.ContainsFunc(conditions, func(c Condition) bool { return c.Name == old.Name }) {
			p.list.clear(p, old.Name)
		}
	}
	p.reported = conditions
	return true
}

// Check returns the conditions of one part that hold now. It should return within a second.
type Check func(context.Context) []Condition

type check struct {
	run  func()
	turn chan struct{} // full while the check runs, so that one which hangs takes only one goroutine
}

// Watch makes Refresh call a check, with ctx, until ctx ends. The returned function drops the check, and ends its conditions.
func (l *List) Watch(ctx context.Context, look Check) (stop func()) {
	if l == nil {
		return func() {}
	}
	ctx, cancel := context.WithCancel(ctx)
	part := l.NewPart()
	c := &check{turn: make(chan struct{}, 1), run: func() {
		defer contain.Catch(ctx)
		if ctx.Err() != nil {
			return
		}
		defer l.watchForHang(ctx)()
		part.reportWhile(ctx, look(ctx))
	}}
	l.mu.Lock()
	l.checks = append(l.checks, c)
	l.mu.Unlock()
	return func() {
		cancel()
		l.mu.Lock()
		l.checks = slices.DeleteFunc(l.checks, func(other *check) bool { return other == c })
		l.mu.Unlock()
		part.Report()
	}
}

// hangsAfter is the time after which a check counts as hanging. Kinds repeats it for the manual.
const hangsAfter = 20 * time.Second

// watchForHang makes CheckHangs hold from hangsAfter on, until ctx ends or the result is called.
func (l *List) watchForHang(ctx context.Context) (returned func()) {
	ctx, cancel := context.WithCancel(ctx)
	timer := time.AfterFunc(hangsAfter, func() {
		if ctx.Err() == nil {
			l.addHung(1)
			<-ctx.Done()
			l.addHung(-1)
		}
	})
	return func() {
		timer.Stop()
		cancel()
	}
}

func (l *List) addHung(delta int) {
	l.hanging.Lock()
	defer l.hanging.Unlock()
	if l.hung += delta; l.hung == 0 {
		l.Clear(CheckHangs)
		return
	}
	l.Set(Condition{
		Name: CheckHangs, Text: "one of the server's health checks is stuck, so the list of conditions may be incomplete or stale",
		Plan: l.planForHang(),
	})
}

// Uses tells the list what its checks read: the server's directory or remedy.Database, and the places of its backup and its witness.
// It must be called before the list is used.
func (l *List) Uses(storage string, places ...string) { l.storage, l.places = storage, places }

func (l *List) planForHang() remedy.Plan {
	const note = "the goroutines in keelson status --report show where the check is stuck"
	repair := remedy.RepairDisk(cmp.Or(l.storage, remedy.DataDirectory)).Noting(note)
	if len(l.places) == 0 {
		return remedy.Do(repair)
	}
	plan := remedy.If(repair.Target+" does not respond", repair)
	for _, place := range l.places {
		plan = plan.OrIf(place+" does not respond", remedy.RepairPlace(place))
	}
	return plan
}

// Refresh runs all checks at once. It returns when they have ended, or when ctx ends. A check that is late still reports.
func (l *List) Refresh(ctx context.Context) {
	if l == nil {
		return
	}
	l.mu.Lock()
	checks := slices.Clone(l.checks)
	l.mu.Unlock()
	ended := make(chan struct{}, len(checks))
	for _, c := range checks {
		go func() {
			select {
			case c.turn <- struct{}{}:
				c.run()
				<-c.turn
				ended <- struct{}{}
			case <-ctx.Done():
			}
		}()
	}
	for range checks {
		select {
		case <-ended:
		case <-ctx.Done():
			return
		}
	}
}

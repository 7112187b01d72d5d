// Package condition lists the states of a server that need an operator. Each has a fixed name, a severity, and a sentence that says what was seen.
// [Kinds] has the advice that fits every cause.
//
// The part that sees such a state calls [List.Set] for as long as it lasts, and [List.Clear] afterwards. A List remembers nothing between
// runs. So a condition that must outlast a restart needs a durable cause, such as an object in the backup.
//
// A part that would have to look for the cause registers a check with [List.Watch] instead. Every view shows this one list: keelson status,
// top, the commands for stores, the metric and the log.
//
// The absence of conditions only means that no known trouble was noticed. So a List also has four promises, which need evidence:
// see [List.Prove].
//
// The package knows no store and no flags.
package condition

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/server/remedy"
)

// Condition is a state that needs an operator. It is the only form of that in memory, and wire.go has the forms that are sent.
type Condition struct {
	Name Name
	// Text is one sentence that says what was seen. It must be true under every cause that looks the same, and has no values or secrets.
	Text string
	// Plan has the ways to end the condition. It is empty unless the reporting part knows the exact steps.
	Plan remedy.Plan
	// Reason tells the causes of one condition apart, where a program needs that.
	Reason reason.Reason
	// Since is set by List.Set. It is zero if it is unknown.
	Since time.Time
	// Servers has the names of the servers that report the condition. A List sets its own.
	Servers []string
	// Store is the name of a host's store, if the condition is about one.
	Store string
	// Whole is set if the text names the machines itself, so that it does not matter who reports it.
	Whole bool

	severity Severity // of a name that only a later release knows
	client   bool     // see Connected
}

// Severity says how urgent the condition is.
func (c Condition) Severity() Severity { return cmp.Or(c.severity, c.Name.Kind().Severity) }

// Advice returns what a screen shows: the sure way of the plan, or else what to find out.
func (c Condition) Advice() remedy.Plan {
	if way, ok := c.Plan.Sure(); ok {
		return remedy.Plan{way}
	}
	kind := c.Name.Kind()
	if kind.FindOut == "" {
		return c.Plan
	}
	return remedy.Quote("Find out "+kind.FindOut, nil)
}

// Screen returns the advice and the manual's page, for a reader on the machine here. wrap breaks prose into lines, and may be nil.
func (c Condition) Screen(here string, wrap func(string) []string) []string {
	var more []string
	if page := c.Name.Kind().Page; page != "" && !strings.Contains(c.Advice().String(), "docs/") { // a step may name a closer one
		more = append(more, "See "+page)
	}
	if _, sure := c.Plan.Sure(); !sure && len(c.Plan) > 0 {
		more = append(more, "keelson status -w json has the commands for each case")
	}
	return c.Advice().Or(remedy.Quote(strings.Join(more, ". "), nil)).Screen(here, wrap)
}

// ways returns the plan, or what to find out if the plan is empty.
func (c Condition) ways() remedy.Plan {
	if len(c.Plan) > 0 {
		return c.Plan
	}
	kind := c.Name.Kind()
	return remedy.Quote("Find out "+kind.FindOut+". See "+kind.Page, nil)
}

// here returns the machine that a remedy need not name, because its reader is there.
func (c Condition) here() string {
	if len(c.Servers) != 1 || c.client {
		return ""
	}
	return c.Servers[0]
}

// Released returns the remedy in the two fields of the released formats.
func (c Condition) Released() (text string, command []string) { return c.ways().Released(c.here()) }

// Locate tells the list how its server is run, which completes each plan. It must be called before the list is used.
func (l *List) Locate(site remedy.Site) { l.site = site }

// Site returns what Locate was given.
func (l *List) Site() remedy.Site { return l.site }

func (l *List) located(c Condition) Condition {
	if l.site.Name != "" {
		c.Servers = []string{l.site.Name}
	}
	c.Plan = c.Plan.At(l.site)
	return c
}

// Error returns the sentence and the remedy. So a server that waits or refuses can give the condition as its reason.
func (c Condition) Error() string { return c.Text + ". " + c.FullRemedy() }

// FullRemedy returns the remedy on one line, with all its commands.
func (c Condition) FullRemedy() string { return c.ways().Line(c.here()) }

// Words converts a command between its forms in memory and in a message. A key need not be UTF-8.
func Words[To, From string | []byte](from []From) (to []To) {
	for _, word := range from {
		to = append(to, To(word))
	}
	return to
}

// Command joins words into a line for a shell.
func Command(words ...string) string { return remedy.Words(words).String() }

// List has the conditions that hold. It is safe for concurrent use. A nil List ignores all changes, and stays empty.
type List struct {
	logger  *slog.Logger
	machine machine.Machine
	site    remedy.Site

	mu      sync.Mutex
	held    map[Name]*held
	checks  []*check
	provers []*prover
	latest  datedAnswer

	questions atomic.Int64 // counts the calls of Ask

	hanging sync.Mutex // guards hung, and orders the changes of CheckHangs
	hung    int        // the number of checks that hang
}

type held struct {
	Condition
	began    time.Time // Since, by the monotonic clock
	reminder logging.Reminder
	reports  []report // never empty; Condition is the first
}

// report is a condition as one part sees it. The part is nil for List.Set.
type report struct {
	part *Part
	Condition
}

func (h *held) showFirst() {
	since := h.Since
	h.Condition = h.reports[0].Condition
	h.Since = since
}

// NewList returns an empty List that logs its changes.
func NewList(logger *slog.Logger) *List { return NewListOn(machine.Machine{}, logger) }

// NewListOn is like NewList. The machine's clock dates the conditions.
func NewListOn(m machine.Machine, logger *slog.Logger) *List {
	return &List{logger: logger, machine: m, held: map[Name]*held{}}
}

// Set notes that a condition holds. It logs the condition at once, and again if it is set a minute later or with another text.
func (l *List) Set(c Condition) { l.set(nil, c) }

func (l *List) set(part *Part, c Condition) {
	if l == nil {
		return
	}
	c = l.located(c)
	l.mu.Lock()
	h := l.held[c.Name]
	if h == nil {
		h = &held{Condition: Condition{Since: l.machine.Now()}, began: time.Now()}
		l.held[c.Name] = h
	}
	if i := slices.IndexFunc(h.reports, func(r report) bool { return r.part == part }); i >= 0 {
		h.reports[i].Condition = c
	} else {
		h.reports = append(h.reports, report{part, c})
	}
	h.showFirst()
	c = h.Condition
	l.mu.Unlock()
	if level, logged := logLevels[c.Name.Kind().Severity]; logged && h.reminder.Due(c.Text) {
		l.logger.Log(context.Background(), level, c.Text, "condition", string(c.Name), "remedy", c.FullRemedy())
	}
}

var logLevels = map[Severity]slog.Level{Critical: slog.LevelError, Warning: slog.LevelWarn}

// Clear takes back a call of Set.
func (l *List) Clear(name Name) { l.clear(nil, name) }

func (l *List) clear(part *Part, name Name) {
	if l == nil {
		return
	}
	l.mu.Lock()
	ended := false
	if h := l.held[name]; h != nil {
		h.reports = slices.DeleteFunc(h.reports, func(r report) bool { return r.part == part })
		if ended = len(h.reports) == 0; ended {
			delete(l.held, name)
		} else {
			h.showFirst()
		}
	}
	l.mu.Unlock()
	if ended && name.Kind().Severity != Advice {
		l.logger.Info("a condition has ended", "condition", string(name))
	}
}

// Holds reports whether a condition is set.
func (l *List) Holds(name Name) bool {
	return slices.ContainsFunc(l.All(), func(c Condition) bool { return c.Name == name })
}

// All returns the conditions that hold, sorted by name.
func (l *List) All() (all []Condition) {
	if l == nil {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, h := range l.held {
		if now := l.machine.Now(); walltime.Undated(h.Since.UnixMilli(), now.UnixMilli()) { // the clock was set meanwhile
			h.Since = now.Add(-time.Since(h.began))
		}
		all = append(all, h.Condition)
	}
	slices.SortFunc(all, func(a, b Condition) int { return cmp.Compare(a.Name, b.Name) })
	return all
}

// Metric and Help describe the gauge. Its label "name" has the condition.
const (
	Metric = "keelson_condition"
	Help   = "1 while a condition (a problem that needs an operator) is active, otherwise 0. The 'name' label identifies the condition. 'keelson status' shows the remedy."
)

var desc = prometheus.NewDesc(Metric, Help, []string{"name"}, nil)

// Describe implements prometheus.Collector.
func (l *List) Describe(out chan<- *prometheus.Desc) {
	out <- desc
	out <- promiseDesc
}

// Collect implements prometheus.Collector. Every name has a series, so a dashboard can tell a healthy server from one that is not scraped.
func (l *List) Collect(out chan<- prometheus.Metric) {
	l.collectPromises(out)
	for _, kind := range Kinds {
		name := kind.Name
		value := 0.0
		if l.Holds(name) {
			value = 1
		}
		out <- prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, value, string(name))
	}
}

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
	})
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

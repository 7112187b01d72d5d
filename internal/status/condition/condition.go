// Package condition lists the states of a server that need an operator. Each has a fixed name, a severity, one sentence, and a remedy.
//
// The part that finds the cause calls [List.Set] for as long as it lasts, and [List.Clear] afterwards. A List remembers nothing between
// runs. So a condition that must outlast a restart needs a durable cause, such as an object in the backup.
//
// A part that would have to look for the cause registers a check with [List.Watch] instead. Every view shows this one list: keelson status,
// top, the commands for stores, the metric and the log.
//
// The absence of conditions only means that no known trouble was noticed. So a List also has four promises, which need evidence:
// see [List.Prove].
//
// The package knows nothing of the rest of the project.
package condition

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/base/machine"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// Condition is a state that needs an operator.
type Condition struct {
	Name Name
	// Text is one sentence that says what is wrong. It has no values or secrets.
	Text string
	// Plan says how to end the condition.
	Plan remedy.Plan
	// Reason tells the causes of one condition apart, where a program needs that.
	Reason reason.Reason
	// Causes lists the conditions that follow from this one. While it holds, their remedies point to it.
	Causes []Name
	// Since is set by List.Set.
	Since time.Time

	here string // the name of the reporting server, which a List sets
}

// Released returns the remedy in the two fields of the released formats.
func (c Condition) Released() (text string, command []string) { return c.Plan.Released(c.here) }

// Locate tells the list how its server is run, which completes each plan. It must be called before the list is used.
func (l *List) Locate(site remedy.Site) { l.site = site }

// Site returns what Locate was given.
func (l *List) Site() remedy.Site { return l.site }

func (l *List) located(c Condition) Condition {
	c.here = l.site.Name
	c.Plan = c.Plan.At(l.site)
	return c
}

// Error returns the sentence and the remedy. So a server that waits or refuses can give the condition as its reason.
func (c Condition) Error() string { return c.Text + ". " + c.FullRemedy() }

// FullRemedy returns the remedy on one line, with all its commands.
func (c Condition) FullRemedy() string { return c.Plan.Line(c.here) }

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
	storage string
	places  []string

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
	reminder reminder.Reminder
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
	c = l.explained(h.Condition)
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
		all = append(all, l.explained(h.Condition))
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

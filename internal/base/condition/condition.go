// Package condition lists the states of a server that need an operator. Each has a fixed name, one sentence, and a remedy.
//
// The part that finds the cause calls [List.Set] for as long as it lasts, and [List.Clear] afterwards. A List remembers nothing between
// runs. So a condition that must outlast a restart needs a durable cause, such as an object in the backup.
//
// The package knows nothing of the rest of the project.
package condition

import (
	"cmp"
	"log/slog"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/keelson-io/keelson/internal/base/reminder"
)

// Condition is a state that needs an operator.
type Condition struct {
	Name Name
	// Text is one sentence that says what is wrong. It has no values or secrets.
	Text string
	// Remedy says how to end the condition. It names the command.
	Remedy string
	// Since is set by List.Set.
	Since time.Time
}

// Error returns the sentence and the remedy. So a server that waits or refuses can give the condition as its reason.
func (c Condition) Error() string { return c.Text + ". " + c.Remedy }

var bareWord = regexp.MustCompile(`^[\w@%+=:,./-]+$`)

// Command joins words into a line for a shell.
func Command(words ...string) string {
	words = slices.Clone(words)
	for i, word := range words {
		if !bareWord.MatchString(word) {
			words[i] = "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
		}
	}
	return strings.Join(words, " ")
}

// List has the conditions that hold. It is safe for concurrent use. A nil List ignores all changes, and stays empty.
type List struct {
	logger *slog.Logger

	mu   sync.Mutex
	held map[Name]*held
}

type held struct {
	Condition
	reminder reminder.Reminder
}

// NewList returns an empty List that logs its changes.
func NewList(logger *slog.Logger) *List { return &List{logger: logger, held: map[Name]*held{}} }

// Set notes that a condition holds. It logs the condition at once, and again if it is set a minute later or with another text.
func (l *List) Set(c Condition) {
	if l == nil {
		return
	}
	l.mu.Lock()
	h := l.held[c.Name]
	if h == nil {
		h = &held{Condition: Condition{Since: time.Now()}}
		l.held[c.Name] = h
	}
	c.Since = h.Since
	h.Condition = c
	l.mu.Unlock()
	if h.reminder.Due(c.Text) {
		l.logger.Error(c.Text, "condition", string(c.Name), "remedy", c.Remedy)
	}
}

// Clear notes that a condition does not hold.
func (l *List) Clear(name Name) {
	if l == nil {
		return
	}
	l.mu.Lock()
	_, ended := l.held[name]
	delete(l.held, name)
	l.mu.Unlock()
	if ended {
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
		all = append(all, h.Condition)
	}
	slices.SortFunc(all, func(a, b Condition) int { return cmp.Compare(a.Name, b.Name) })
	return all
}

// Metric and Help describe the gauge. Its label "name" has the condition.
const (
	Metric = "keelson_condition"
	Help   = "1 while a condition holds that needs an operator, else 0. The log has its remedy."
)

var desc = prometheus.NewDesc(Metric, Help, []string{"name"}, nil)

// Describe implements prometheus.Collector.
func (l *List) Describe(out chan<- *prometheus.Desc) { out <- desc }

// Collect implements prometheus.Collector. Every name has a series, so a dashboard can tell a healthy server from an older version.
func (l *List) Collect(out chan<- prometheus.Metric) {
	for _, name := range Names {
		value := 0.0
		if l.Holds(name) {
			value = 1
		}
		out <- prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, value, string(name))
	}
}

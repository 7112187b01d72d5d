package healthcmd

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// promiseLine is the state of one promise. Scripts read its JSON.
type promiseLine struct {
	Name  condition.Promise `json:"name"`
	State condition.State   `json:"state"`
	// Text explains a promise that is neither kept nor broken. Conditions explain a broken one.
	Text       string           `json:"text,omitempty"`
	Conditions []condition.Name `json:"conditions,omitempty"`
	// LagSeconds and Oldest are the newest and the oldest moment that can be restored.
	LagSeconds *int64    `json:"lag_seconds,omitempty"`
	Oldest     time.Time `json:"oldest,omitzero"`
}

type promiseLines []promiseLine

func linesOf(answer condition.Answer) (all promiseLines) {
	for _, p := range condition.Promises {
		e := answer[p]
		line := promiseLine{Name: p, State: e.State, Text: e.Text}
		for _, c := range e.Against {
			line.Conditions = append(line.Conditions, c.Name)
		}
		if e.Reach != nil {
			line.LagSeconds = new(int64((e.Reach.Lag + time.Second - 1) / time.Second)) // a promise is rounded up
			line.Oldest = e.Reach.Oldest.Add(time.Second - 1).Truncate(time.Second)     // a restore to that time must work
		}
		all = append(all, line)
	}
	return all
}

func (all promiseLines) well() bool {
	return !slices.ContainsFunc(all, func(p promiseLine) bool { return !p.State.Well() })
}

// wording has the label of each promise, and the words for kept and for broken.
var wording = map[condition.Promise]struct{ label, kept, broken string }{
	condition.Serves:   {"Serving", "yes", "no"},
	condition.Restart:  {"Restart", "safe", "not safe"},
	condition.Failover: {"Failover", "ready", "not ready"},
	condition.Restore:  {"Backup", "good", "at risk"},
}

func row(p condition.Promise, finding string) string {
	return fmt.Sprintf("%-*s %s\n", len("Failover:"), wording[p].label+":", finding)
}

func wordsFor(p condition.Promise, s condition.State) string {
	switch s {
	case condition.Kept:
		return wording[p].kept
	case condition.Broken:
		return wording[p].broken
	}
	return strings.ReplaceAll(string(s), "_", " ")
}

func aside(text string) string {
	if text == "" {
		return ""
	}
	return " (" + text + ")"
}

// finding returns the words for the state, and what follows them.
func (p promiseLine) finding(now time.Time) (state, detail string) {
	state = wordsFor(p.Name, p.State)
	switch {
	case len(p.Conditions) > 0:
		var names []string
		for _, name := range p.Conditions {
			names = append(names, string(name))
		}
		return state, aside(strings.Join(names, ", "))
	case p.LagSeconds != nil:
		return p.reach(now)
	case p.State == condition.Kept && p.Text != "":
		return state, ", " + p.Text
	case p.State == condition.Kept && p.Name == condition.Failover:
		return state, ". Any one machine may fail"
	}
	return state, aside(p.Text)
}

// reach says how new the backup is, and how far back it goes.
func (p promiseLine) reach(now time.Time) (state, detail string) {
	state = "up to date"
	if *p.LagSeconds > 0 {
		state = units.Roughly(time.Duration(*p.LagSeconds)*time.Second) + " behind"
	}
	if p.Oldest.Year() > 1 {
		layout := time.DateTime
		if p.Oldest.In(now.Location()).Format(time.DateOnly) == now.Format(time.DateOnly) {
			layout = time.TimeOnly
		}
		detail = ". You can restore back to " + p.Oldest.In(now.Location()).Format(layout)
	}
	return state, detail
}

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

var claims = map[condition.Promise]string{
	condition.Serves:   "It serves",
	condition.Restart:  "It survives a restart",
	condition.Failover: "It survives the loss of any one machine",
	condition.Restore:  "It can be restored",
}

func (all promiseLines) String() string {
	var b strings.Builder
	for _, p := range all {
		b.WriteString(row(p.Name, p.finding()))
	}
	return b.String()
}

func row(p condition.Promise, finding string) string {
	return fmt.Sprintf("%-*s  %s\n", len(claims[condition.Failover])+1, claims[p]+":", finding)
}

func wordsFor(s condition.State) string {
	words := strings.ReplaceAll(string(s), "_", " ")
	if !s.Well() {
		return strings.ToUpper(words)
	}
	return words
}

func aside(text string) string {
	if text == "" {
		return ""
	}
	return " (" + text + ")"
}

func (p promiseLine) finding() string {
	text := wordsFor(p.State)
	for i, name := range p.Conditions {
		if i == 0 {
			text += " by " + string(name)
		} else {
			text += ", " + string(name)
		}
	}
	if p.LagSeconds != nil {
		text += ", to " + units.Roughly(time.Duration(*p.LagSeconds)*time.Second) + " ago"
	}
	if !p.Oldest.IsZero() {
		text += " and back to " + p.Oldest.Local().Format(time.DateTime+" MST")
	}
	return text + aside(p.Text)
}

// unproved returns the promises of a store that has not answered. The conditions may come from a nameplate.
func unproved(known []conditionLine) promiseLines {
	var holding []condition.Condition
	for _, c := range known {
		holding = append(holding, condition.Condition{Name: c.Name})
	}
	return linesOf(condition.Unanswered("").Despite(holding))
}

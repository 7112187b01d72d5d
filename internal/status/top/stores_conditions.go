package top

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// HostCondition is a condition of a host, or of one of its stores. Scripts read its JSON.
type HostCondition struct {
	// Store is "" for the host itself.
	Store    string             `json:"store,omitempty"`
	Name     condition.Name     `json:"name"`
	Severity condition.Severity `json:"severity"`
	Since    time.Time          `json:"since,omitzero"`
	Text     string             `json:"text"`
	Remedy   string             `json:"remedy"`
	// Command is a line for a shell.
	Command string `json:"command,omitempty"`
	// Plan is the remedy as data. Its commands have the flags that lead to the host.
	Plan remedy.Plan `json:"plan"`
}

// HostConditions returns all conditions in a host's answer, the most urgent first. The flags lead a command to that host.
func HostConditions(list *adminpb.StoreListResponse, flags []string) []HostCondition {
	all := []HostCondition{}
	for _, m := range list.Host.GetConditions() {
		all = append(all, NewHostCondition(m.Store, m, flags))
	}
	for _, s := range list.Stores {
		for _, m := range slices.Concat(s.Conditions, s.Advice) {
			all = append(all, NewHostCondition(s.Name, m, flags))
		}
	}
	slices.SortStableFunc(all, func(a, b HostCondition) int {
		return slices.Index(condition.Severities, a.Severity) - slices.Index(condition.Severities, b.Severity)
	})
	return all
}

// NewHostCondition converts a message.
func NewHostCondition(store string, m *adminpb.StoreCondition, flags []string) HostCondition {
	c := HostCondition{Store: store, Name: condition.Name(m.Name), Severity: condition.Severity(m.Severity), Text: m.Text}
	if m.Since > 0 {
		c.Since = time.Unix(m.Since, 0).UTC()
	}
	c.Plan = remedy.Decode(m.Plan, cmp.Or(m.Action, m.Remedy), m.Command).Connected(flags)
	if len(m.Command) > 0 {
		c.Command = remedy.Words(slices.Concat(m.Command, flags)).String()
	}
	c.Remedy, _ = c.Plan.Released("") // the text has the other commands, which need the flags too
	return c
}

// Lines returns the condition without its store, for a terminal. The first line says what is wrong, and the others have the plan.
func (c HostCondition) Lines() []string {
	state := string(c.Severity)
	if !c.Since.IsZero() && c.Severity != condition.Advice {
		state += " since " + c.Since.Format(time.RFC3339)
	}
	return append([]string{oneLine(fmt.Sprintf("%s: %s. (%s)", c.Name, c.Text, state))}, c.Plan.Screen("", nil)...)
}

// String returns the lines, with the name of the store.
func (c HostCondition) String() string {
	return cmp.Or(printable.Escape(c.Store), "The host") + " has " + strings.Join(c.Lines(), "\n  ")
}

// conditionLines leaves advice to keelson status.
func (r *StoresReport) conditionLines() (lines []line) {
	for _, c := range r.Conditions {
		if c.Severity == condition.Advice {
			continue
		}
		for text := range strings.SplitSeq(c.String(), "\n") {
			lines = append(lines, line{text, roleProblem})
		}
	}
	return lines
}

// explains reports whether a store has a critical condition.
func (r *StoresReport) explains(store Name) bool {
	return slices.ContainsFunc(r.Conditions, func(c HostCondition) bool {
		return c.Store == string(store) && c.Severity == condition.Critical && !c.Since.IsZero()
	})
}

package top

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// The code below shows the servers' conditions as findings.

func (e *evidence) conditions() []health.Entry {
	var overviews []*usagepb.OverviewResponse
	for _, a := range e.answers {
		overviews = append(overviews, a.overview)
	}
	return health.Join(overviews...)
}

func (e *evidence) addConditions(entries []health.Entry) {
	for _, c := range entries {
		switch {
		case c.Name == condition.NoBackup: // the head of the report says so
		case c.Name == condition.AtQuota && slices.ContainsFunc(e.found, func(f Finding) bool { return f.Condition == c.Name }):
		default:
			e.found = append(e.found, e.findingOf(c))
		}
	}
}

func (e *evidence) findingOf(c health.Entry) Finding {
	f := Finding{Kind: cmp.Or(c.Name.Kind().InTop, string(c.Name)), Condition: c.Name, Severity: c.Severity}
	here := ""
	if len(e.Servers) == 1 && len(c.Servers) == 1 {
		here = c.Servers[0]
	}
	if len(e.Servers) > 1 && (!c.Name.Kind().OfStore || len(c.Servers) < len(e.answers)) {
		c.Text += " (reported by " + remedy.List(c.Servers) + ")"
	}
	plan := withoutTop(c.Plan).Connected(e.flags)
	f.Command = remedy.Words(mainCommand(plan)).String()
	for _, p := range plan.Paragraphs(here) {
		f.passages = append(f.passages, passage{p.Prose(), p.Command})
	}
	text := oneLine(health.Sentence(c.Text) + e.culprit(c.Name))
	if len(f.passages) == 0 {
		f.passages = []passage{{text: text}}
	} else {
		f.passages[0].text = text + " " + f.passages[0].text
	}
	f.Text = joinPassages(f.passages, f.Command)
	return f
}

// withoutTop drops the command that the reader is running already.
func withoutTop(plan remedy.Plan) remedy.Plan {
	return plan.Map(func(s remedy.Step) remedy.Step {
		if s.Connects && len(s.Words) > 1 && s.Words[1] == "top" {
			s.Words, s.Connects = nil, false
		}
		return s
	})
}

// culprit returns a space and a sentence about the prefix behind a condition, or "".
func (e *evidence) culprit(name condition.Name) string {
	switch {
	case e.Restricted || e.Prefix != "": // the report covers only a part of the store
	case name == condition.FullSoon && len(e.Writes) > 0:
		most := slices.MaxFunc(e.Writes, func(a, b Writes) int { return cmp.Compare(a.Bytes, b.Bytes) })
		return fmt.Sprintf(" The most bytes go to %s.", prefixText(most.Prefix))
	case (name == condition.NoSpace || name == condition.NearlyFull) && len(e.Space.Children) > 0:
		largest := e.Space.Children[0]
		return fmt.Sprintf(" Of the live keys, %s has %s.", prefixText(largest.Prefix), formatBytes(largest.Bytes))
	}
	return ""
}

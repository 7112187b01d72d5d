package oldcopy_test

import (
	"slices"

	"github.com/keelson-io/keelson/internal/cluster/oldcopy"
	"github.com/keelson-io/keelson/internal/lineage"
)

// judgeAsReleased has the rules for old copies of release 0.5 (65f42a83), and must never change. It takes complete facts, and reads
// no field that this release has added.
func judgeAsReleased(f oldcopy.Facts) oldcopy.Answer {
	m, own, other := f.Member, f.Own, f.Partner
	stop, serve := oldcopy.Answer{Next: oldcopy.Stop}, oldcopy.Answer{Next: oldcopy.Serve}
	solo, hasPartner := m.Voting && m.Voters == 1, slices.Contains(m.Others, m.Pact.Partner)

	// An only voter whose partner has moved on.
	if solo && other != nil {
		if m.Pact.Partner == other.ID && other.Pact.Held && other.Pact.Index > m.Pact.Index {
			return stop
		}
		ahead := lineage.Compare(m.Lineage, other.Lineage) == lineage.Ahead
		if other.Solo && (other.Pact.Index > m.Pact.Index || other.Pact.Index == m.Pact.Index && !ahead) {
			return stop
		}
	}
	if solo && hasPartner && own.Ended {
		return stop
	}

	// Two old copies.
	stranger := own.Token != "" && !own.Spent() && own.Token != m.Pact.Token
	used := own.Known && (stranger || !solo && (own.Ended || m.Pact.Held && own.Spent()))
	if f.StartedWith != "" && m.Voters <= 2 && hasPartner && used {
		explained := other.Solo || other.Pact.ID == "" || other.Pact.Index > m.Pact.Index || own.WonBy(other.Pact.Token)
		if !explained && !(other.Pact.Held && !m.Pact.Held) {
			return stop
		}
	}

	// A copy from before a later pact.
	if !f.Starting || m.Pact.ID != "" && solo && hasPartner || own.Known && !own.Ended {
		return serve
	}
	var later, wasPair bool
	for _, p := range f.Pacts {
		for _, s := range []oldcopy.Stage{p.Begin, p.Claim, p.End} {
			if p.ID == m.Pact.ID || !m.Lineage.Related(s.At) {
				continue
			}
			lacksFork := len(m.Forks) > 0 && !slices.Contains(s.Forks, m.Forks[len(m.Forks)-1].ID)
			switch {
			case s.At.Restored < m.Lineage.Restored, lacksFork, lineage.GuessRaised(s.Revision, m.Revision):
			case s.Changes > m.Changes, m.Lineage.Judge(s.At).Lost():
				later = true
			default:
				wasPair = true
			}
			// The histories of the test have one fork at most.
			if !p.Ended && lacksFork && m.Forks[0].Recovery && !slices.Contains(serve.End, p.ID) {
				serve.End = append(serve.End, p.ID)
			}
		}
	}
	if later && !(wasPair && m.Pact.ID == "" && !solo) {
		return stop
	}
	return serve
}

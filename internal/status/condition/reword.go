package condition

import "github.com/keelson-io/keelson/internal/status/remedy"

// Reword makes the list pass prose through reword: the texts and notes of its conditions, and the evidence for its promises. The parts of
// a server name the flags of "keelson serve", and reword names what another command takes instead. It may be nil. Steps are not prose:
// see remedy.Site.Spellings.
// Reword must be called before the list is used.
func (l *List) Reword(reword func(string) string) { l.reword = reword }

func (l *List) reworded(c Condition) Condition {
	if l.reword != nil {
		c.Text = l.reword(c.Text)
		c.Plan = c.Plan.Map(func(s remedy.Step) remedy.Step { return s.Noting(l.reword(s.Note)) })
	}
	return c
}

func (l *List) rewordedEvidence(e Evidence) Evidence {
	if l.reword == nil {
		return e
	}
	e.Text = l.reword(e.Text)
	against := e.Against // the proof may keep this slice
	e.Against = nil
	for _, c := range against {
		e.Against = append(e.Against, l.reworded(l.located(c)))
	}
	return e
}

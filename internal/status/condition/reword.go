package condition

// Reword makes the list pass all sentences through reword, in its conditions and in the evidence for its promises. The parts of a
// server name the flags of "keelson serve", and reword names what another command takes instead. It may be nil.
// Reword must be called before the list is used.
func (l *List) Reword(reword func(string) string) { l.reword = reword }

func (l *List) reworded(c Condition) Condition {
	if l.reword != nil {
		c.Text = l.reword(c.Text)
		c.Remedy = l.reword(c.Remedy)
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
		e.Against = append(e.Against, l.reworded(c))
	}
	return e
}

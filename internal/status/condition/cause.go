package condition

import "slices"

// explained returns c. If another condition causes c, the remedy points there. The caller holds l.mu.
func (l *List) explained(c Condition) Condition {
	for name, h := range l.held {
		if slices.ContainsFunc(h.reports, func(r report) bool { return slices.Contains(r.Causes, c.Name) }) {
			c.Remedy = "First fix the cause, which is reported as the condition " + string(name)
			c.Command = nil
		}
	}
	return c
}

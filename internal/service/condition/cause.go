package condition

import "slices"

// explained returns c. If another condition causes c, the remedy points there. The caller holds l.mu.
func (l *List) explained(c Condition) Condition {
	for name, h := range l.held {
		if slices.ContainsFunc(h.reports, func(r report) bool { return slices.Contains(r.Causes, c.Name) }) {
			c.Remedy = "Fix the cause first, which the condition " + string(name) + " names"
			c.Command = nil
		}
	}
	return c
}

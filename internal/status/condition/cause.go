package condition

import (
	"slices"

	"github.com/keelson-io/keelson/internal/status/remedy"
)

// explained returns c. If another condition causes c, the remedy points there. The caller holds l.mu.
func (l *List) explained(c Condition) Condition {
	for name, h := range l.held {
		if slices.ContainsFunc(h.reports, func(r report) bool { return slices.Contains(r.Causes, c.Name) }) {
			c.Plan = remedy.Do(remedy.Follow(name))
		}
	}
	return c
}

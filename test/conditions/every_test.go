package conditions

import (
	"slices"
	"testing"

	"github.com/keelson-io/keelson/server/condition"
)

// TestEveryCondition fails for a new condition, because each needs a test that follows its plan.
func TestEveryCondition(t *testing.T) {
	t.Parallel()
	others := elsewhere(t)
	for _, kind := range condition.Kinds {
		if !slices.Contains(others, kind.Name) && situations[kind.Name] == nil && emptyServers[kind.Name] == nil {
			t.Errorf("the condition %s has no case", kind.Name)
		}
	}
}

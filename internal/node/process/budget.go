package process

import (
	"github.com/keelson-io/keelson/internal/base/memlimit"
	"github.com/keelson-io/keelson/internal/node/budget"
)

// The default budget is a part of the memory limit. An answer needs up to four times its size: its values are read and then encoded,
// and the garbage collector lets the heap double.
const (
	budgetPart      = 8
	guestBudgetPart = 16 // an embedded server leaves most of the memory to its program
	minBudget       = 16 << 20
	maxBudget       = 256 << 20
)

// newBudget returns the budget for answers, or nil if it is turned off. size is --answer-budget-bytes.
func (h Host) newBudget(size int64) *budget.Budget {
	switch {
	case size < 0:
		return nil
	case size == 0:
		size = h.defaultBudget(memlimit.Available())
	}
	return budget.New(budget.Options{Bytes: size, Logger: h.Logger})
}

func (h Host) defaultBudget(memory int64) int64 {
	size := memory / guestBudgetPart
	if h.OwnsProcess {
		size = memory / budgetPart
	}
	return min(max(size, minBudget), maxBudget)
}

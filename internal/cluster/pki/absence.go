package pki

import (
	"sync"
	"time"
)

// LostAfter is how long a machine must have been silent until a newcomer may replace it unasked. It is longer than a usual reboot.
const LostAfter = 5 * time.Minute

// absences knows since when each machine has been silent, by its KeyID. It errs towards a short time. It is safe for concurrent use.
type absences struct{ since sync.Map }

// watch starts the count for a machine, unless it runs already.
func (a *absences) watch(id string) { a.since.LoadOrStore(id, time.Now()) }

// reset starts the count again.
func (a *absences) reset(id string) { a.since.Store(id, time.Now()) }

func (a *absences) lost(id string) bool {
	since, watched := a.since.Load(id)
	return watched && time.Since(since.(time.Time)) >= LostAfter
}

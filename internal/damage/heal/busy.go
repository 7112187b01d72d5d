package heal

import (
	"github.com/keelson-io/keelson/internal/base/wait"
)

// Busy reports whether the Healer has yet to read its note, or to make its first search for some damage. It does no I/O.
// A store that is stopped meanwhile begins that work anew.
func (h *Healer) Busy() bool {
	if !wait.Closed(h.recalled) {
		return true
	}
	last := h.outcome()
	return h.suspected.Load() || last.hasNew(h.values())
}

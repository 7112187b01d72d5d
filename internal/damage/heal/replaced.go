package heal

import (
	"context"
	"strings"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/condition"
)

// This file reports data_replaced. A server that repairs its data by itself looks healthy afterwards, although its disk may be dying.

// repairs follows the entries that the log has replaced with intact copies, from any source.
type repairs struct {
	// counting guards counted, the number of healed entries that are accounted for. It is held during an operator's repair.
	counting sync.Mutex
	counted  int64

	mu   sync.Mutex
	last time.Time // of the last repair that no operator has asked for
}

func (r *repairs) note(at time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if at.After(r.last) {
		r.last = at.UTC().Truncate(time.Second)
	}
}

// lastRepair returns when the server last healed an entry by itself. It returns the zero time unless that is recent.
func (h *Healer) lastRepair() time.Time {
	r := &h.repairs
	if r.counting.TryLock() { // the next call counts what an operator's repair hides now
		h.countRepairs()
		r.counting.Unlock()
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if !condition.RecentRepair(r.last, h.Machine.Now()) {
		r.last = time.Time{}
	}
	return r.last
}

// countRepairs asks the log, because a driver heals from other members without a word to the store. The caller holds repairs.counting.
func (h *Healer) countRepairs() {
	if healed := h.Store.DamageStats().Healed; healed > h.repairs.counted {
		h.repairs.counted = healed
		h.repairs.note(h.Machine.Now())
		wait.Nudge(h.toNote)
	}
}

// mendForOperator is like sqllog.Store.Mend, but causes no warning, since the operator knows of the damage.
func (h *Healer) mendForOperator(ctx context.Context, position int64, value []byte) (bool, error) {
	h.repairs.counting.Lock()
	defer h.repairs.counting.Unlock()
	h.countRepairs()
	sound, err := h.Store.Mend(ctx, position, value)
	h.repairs.counted = h.Store.DamageStats().Healed
	return sound, err
}

// repairWord begins the word of the note that has the time of the last repair. Releases up to 0.6 skip that word.
const repairWord = "healed="

// parseRepair returns the time in a note, or the zero time.
func parseRepair(note string) time.Time {
	_, rest, _ := strings.Cut(note, " "+repairWord)
	word, _, _ := strings.Cut(rest, " ")
	at, _ := time.Parse(time.RFC3339, word)
	return at
}

// CheckReplaced is a condition.Check.
func (h *Healer) CheckReplaced(ctx context.Context) []condition.Condition {
	if !await(ctx, h.recalled, nil) {
		return nil
	}
	var facts []string
	if h.opts.DataDir != "" {
		if at, why := datadir.ReplacedDamage(h.opts.DataDir); condition.RecentRepair(at, h.Machine.Now()) {
			facts = append(facts, "at "+at.Format(time.RFC3339)+" the member replaced its data with a copy from the others, because it could not run on it: "+why)
		}
	}
	if at := h.lastRepair(); !at.IsZero() {
		facts = append(facts, "at about "+at.Format(time.RFC3339)+" a stored entry was replaced with an intact copy, because it was unreadable or failed its checksum")
	}
	if len(facts) == 0 {
		return nil
	}
	return []condition.Condition{{Name: condition.DataReplaced, Text: strings.Join(facts, "; ")}}
}

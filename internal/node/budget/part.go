package budget

import "log/slog"

const (
	// parts is how many parts can be full at once.
	parts = 4
	// maxHuge is how many parts may each have a room that is larger than the whole budget.
	maxHuge = 2
)

// Part returns a budget for one of several stores that share b (BU6). It needs no closing. The result is nil if b is nil.
func (b *Budget) Part(logger *slog.Logger) *Budget {
	if b == nil {
		return nil
	}
	part := New(Options{Bytes: max(b.opts.Bytes/parts, 1), Patience: b.opts.Patience, Logger: logger})
	part.mu, part.whole = b.mu, b
	return part
}

// isHuge reports whether b is a part, and r is larger than the whole budget.
func (b *Budget) isHuge(r *Room) bool { return b.whole != nil && r.asked > b.whole.opts.Bytes }

// charge returns what a part takes of the whole budget, if its rooms have the given size.
func (b *Budget) charge(used int64) int64 { return min(used, b.opts.Bytes) }

// dispatchParts admits the waiting rooms of the parts that fit (BU6). b.mu must be held.
func (b *Budget) dispatchParts() {
	b.full = false
	for i := 0; i < len(b.parts); {
		part := b.parts[i]
		r := part.next()
		if r == nil {
			i++
			continue
		}
		if b.full = b.total.used+part.charge(part.total.used+r.asked)-part.charge(part.total.used) > b.opts.Bytes; b.full {
			return
		}
		part.serve(r)
		if part.waiting > 0 {
			b.parts = append(remove(b.parts, part), part)
		}
	}
}

// count applies a change of the statistics to b, and to the budget of which b is a part. b.mu must be held.
func (b *Budget) count(change func(*Budget)) {
	if change(b); b.whole != nil {
		change(b.whole)
	}
}

// wanted reports whether a call waits for room that b's clients hold. b.mu must be held.
func (b *Budget) wanted() bool { return b.waiting > 0 || b.whole != nil && b.whole.full }

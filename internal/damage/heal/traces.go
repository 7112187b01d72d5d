package heal

import (
	"context"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/damage"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// Another program may change or delete rows of a database. Its traces show that before a request or the patrol meets those rows.

// tracesTime limits the count of the rows. A store that needs longer is left to the patrol.
const tracesTime = 2 * time.Second

// rereading is the state of Prove, whose runs do not overlap.
type rereading struct {
	// updates is drivers.Traces.Updates from before the last reading. asked is set once the traces have been read.
	updates int64
	asked   bool
	// done is closed when the last reading has ended, and is nil before the first. doubt is set if its reason is known to be new.
	done  chan struct{}
	doubt bool
}

// Prove is a condition.Proof. It has the whole log read, but only if the database shows traces of a change.
func (h *Healer) Prove(ctx context.Context, effort condition.Effort) condition.Evidence {
	r := &h.rereading
	if effort == condition.Full && (r.done == nil || wait.Closed(r.done)) {
		h.followTraces(ctx)
	}
	if r.done == nil {
		return condition.Evidence{}
	}
	if !r.doubt { // leave the question time for its answer
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, tracesTime)
		defer cancel()
	}
	if !await(ctx, r.done, nil) && r.doubt {
		return condition.Evidence{State: condition.NotKnown, Text: "rows of the database have changed, and the server is still checking them"}
	}
	return condition.Evidence{}
}

func (h *Healer) followTraces(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, tracesTime)
	defer cancel()
	traces, ok := h.Store.Traces(ctx)
	if !ok {
		return
	}
	r := &h.rereading
	entries, _ := h.damage()
	missing := traces.Missing && (len(entries) == 0 || entries[0].Harm != damage.Unreadable)
	if missing || traces.Updates != r.updates {
		r.done, r.doubt = make(chan struct{}), missing || r.asked // the first count includes all repairs and upgrades of the past
		h.toReread <- r.done
	}
	r.updates, r.asked = traces.Updates, true
}

// keepRereading does the readings, which may outlast a question.
func (h *Healer) keepRereading(ctx context.Context) {
	for {
		select {
		case done := <-h.toReread:
			_ = h.Store.Reread(ctx) // it fails only if the server stops, or if its log has diverged
			h.report()
			close(done)
		case <-ctx.Done():
			return
		}
	}
}

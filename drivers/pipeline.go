package drivers

import (
	"context"
	"time"
)

// Pipeliner is a Log that can take a batch before the outcome of the previous one is known. Such batches are "in flight". That saves
// time if an append mostly waits for the network.
type Pipeliner interface {
	// Window says how the next batch should be sent. It is advice, and does not block.
	Window() Window

	// Submit begins an append. The parameter "after" is the end of the log, or the end of the last batch in flight. The batch enters
	// the log only directly behind that end. So a batch that fails takes all later ones with it.
	//
	// The caller must call the returned function once, without delay, and may do so on another goroutine. It returns the outcome, under
	// the rules DR3 and DR4. Until then the caller must not modify the batch, or call Append or Shared.Hold.
	//
	// Submit makes one attempt, and may refuse a batch that Append would take. Only one Submit may run at a time.
	// It blocks while the log takes no more bytes.
	Submit(ctx context.Context, after End, batch *Batch) (outcome func() error)
}

// Window limits the work that is in flight.
type Window struct {
	// Depth is how many batches may be in flight. Below 2, the caller should wait for all of them, and then use Append.
	Depth int
	// Gap is the least time between the starts of two batches that overlap, on average. A few may begin early after a lull.
	Gap time.Duration
}

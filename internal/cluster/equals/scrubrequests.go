package equals

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/equalspb"
	"github.com/keelson-io/keelson/sqllog/roster"
)

// scrubRequests lets a server ask the keeper for a scrub. Only the keeper knows which entries its backup and its history still need.
//
// The servers do not connect to each other, so the request and the answer travel in their announcements. Both are positions of the log.
// The keeper sees a request at its next announcement.
type scrubRequests struct {
	roster *roster.Roster
	// wanted is this server's open request, or 0. done is the highest request that it has served.
	wanted, done atomic.Int64
	// asked passes a request to serve. Its capacity is 1. A dropped request comes again with the next announcement.
	asked chan int64
}

// describe returns a server's description with its request and its answer.
func (e *scrubRequests) describe(info []byte) ([]byte, error) {
	return proto.MarshalOptions{}.MarshalAppend(slices.Clip(info), &equalspb.Traits{ScrubWanted: e.wanted.Load(), ScrubDone: e.done.Load()})
}

// notice looks for open requests in the result of an announcement. It does not block.
func (e *scrubRequests) notice(servers []drivers.Server) {
	var wanted int64
	for _, s := range servers {
		wanted = max(wanted, traitsOf(s).GetScrubWanted())
	}
	if wanted > e.done.Load() {
		select {
		case e.asked <- wanted:
		default:
		}
	}
}

// serve calls scrub for each request while this server is the keeper, until ctx ends.
func (e *scrubRequests) serve(ctx context.Context, scrub func(context.Context) error) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case wanted := <-e.asked:
			if wanted <= e.done.Load() || !e.roster.Keeper() {
				continue
			}
			// After a failure the next announcement brings the request again, or carries the answer.
			if err := scrub(ctx); err == nil {
				e.done.Store(wanted)
				_ = e.announce(ctx)
			}
		}
	}
}

// ask waits until the keeper has scrubbed what it may, with the log applied up to a position.
func (e *scrubRequests) ask(ctx context.Context, position int64) error {
	e.wanted.Store(position)
	defer e.wanted.CompareAndSwap(position, 0)
	answers := func(s drivers.Server) bool { return traitsOf(s).GetScrubDone() >= position }
	for {
		if err := e.announce(ctx); err == nil && slices.ContainsFunc(e.roster.Servers(), answers) {
			return nil
		}
		if !wait.Sleep(ctx, peersCheck) {
			return fmt.Errorf("wait for the leader to delete the compacted entries: %w", ctx.Err())
		}
	}
}

func (e *scrubRequests) announce(ctx context.Context) error {
	self := e.roster.Self()
	return e.roster.Join(ctx, self.ID, self.Info)
}

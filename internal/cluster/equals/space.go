package equals

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/equalspb"
	"github.com/keelson-io/keelson/server/store"
)

const (
	// peersTime is how long a client's request waits for the other servers to apply a compaction. A working server needs less, but may
	// take 5 s to announce it, and etcdctl gives up by then. A server that is still behind reloads the log.
	peersTime = time.Second
	// peersCheck is how often a waiting scrub looks for such a request.
	peersCheck = 100 * time.Millisecond
	// scrubTime limits the scrubbing in Reclaim, so that time is left for the rows that are dead already.
	scrubTime = 10 * time.Second
)

// reclaimer frees the space of a log in Postgres when a client asks for it: by a physical compaction, or by a defragmentation.
//
// Normally only the keeper scrubs, and it takes its time. But a client that cures the NOSPACE alarm may ask any server, and expects the
// space to be free when the call returns. So during the alarm the server that is asked acts as a keeper too (see sqllog/scrubber.go).
// At other times it must not: it knows neither the keeper's --history-retention, nor how far the keeper's backup has come.
//
// A reclaimer implements sqllog.Peers, etcdv3.Compactor and etcdv3.Backend.
type reclaimer struct {
	store         *store.Store
	log           Remote
	roster        *Roster
	scrubRequests *scrubRequests

	finishing  atomic.Int32 // the number of running calls of Finish during the alarm
	impatient  atomic.Int32 // how many calls of hurry have run for peersTime
	unfinished atomic.Bool  // whether the last Finish failed
}

func (r *reclaimer) Keeper() bool { return r.finishing.Load() > 0 || r.roster.Keeper() }

// Reached is like Roster.Reached, but gives up for a client that has waited long enough.
func (r *reclaimer) Reached(ctx context.Context, position int64) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		for wait.Sleep(ctx, peersCheck) && r.impatient.Load() == 0 {
		}
		cancel()
	}()
	return r.roster.Reached(ctx, position)
}

func (r *reclaimer) Compacted() { r.store.Compactor.Compacted() }

// Finish scrubs what the compactions of all servers have freed, if this server is the keeper or the NOSPACE alarm is raised.
func (r *reclaimer) Finish(ctx context.Context) (err error) {
	defer func() { r.unfinished.Store(err != nil) }()
	ix, err := r.store.Data.Linearizable(ctx)
	if err != nil {
		return err
	}
	if !ix.Alarmed(int32(pb.AlarmType_NOSPACE)) {
		return r.store.Compactor.Finish(ctx)
	}
	r.finishing.Add(1)
	defer r.finishing.Add(-1)
	return r.hurry(ctx)
}

// Reclaim frees the dead rows that are about to raise the NOSPACE alarm. Autovacuum comes once a minute at best.
func (r *reclaimer) Reclaim(ctx context.Context) error {
	if r.roster.Keeper() {
		return errors.Join(r.scrub(ctx), r.log.Shrink(ctx))
	}
	// The keeper may take seconds to answer, and has usually scrubbed enough already.
	if err := r.log.Shrink(ctx); err != nil {
		return err
	}
	if size, _, err := r.log.Size(ctx); err != nil || size+int64(r.store.Settings.RequestLimit()) < r.store.Settings.QuotaBackendBytes/100*store.PressedAt {
		return err
	}
	return errors.Join(r.scrub(ctx), r.log.Shrink(ctx))
}

// scrub has the keeper scrub what the compactions of all servers have freed. The keeper may be this server.
func (r *reclaimer) scrub(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, scrubTime)
	defer cancel()
	switch ix, err := r.store.Data.Linearizable(ctx); {
	case err != nil:
		return err
	case !r.roster.Keeper():
		return r.scrubRequests.ask(ctx, ix.End.Position)
	}
	// A scrub deletes at most a quarter of the history. Repeat it until Shrink would rewrite the table, or nothing more can be deleted.
	for before := int64(math.MaxInt64); ; {
		err := r.hurry(ctx)
		kept := r.store.Data.RetentionStats()
		if err != nil || kept.Entries == 0 || kept.Entries >= before {
			return err
		}
		size, _, err := r.log.Size(ctx)
		entries, bytes := r.store.Data.Index().Versions()
		if err != nil || r.log.WouldShrink(size, r.log.Needs(entries+kept.Entries, bytes+kept.Bytes)) {
			return err
		}
		before = kept.Entries
	}
}

// hurry scrubs without pauses, and waits at most peersTime for the other servers.
func (r *reclaimer) hurry(ctx context.Context) error {
	timer := time.AfterFunc(peersTime, func() { r.impatient.Add(1) })
	defer func() {
		if !timer.Stop() {
			r.impatient.Add(-1)
		}
	}()
	return r.store.Compactor.Finish(ctx)
}

func (r *reclaimer) Size(ctx context.Context) (total, inUse int64, err error) { return r.log.Size(ctx) }

var errUnfinished = errors.New("keelson: the database is full, and the compacted entries are not deleted yet: run defrag again, with a longer --command-timeout")

// Defragment rewrites the table if the quota stops writes, however little that gains. It fails if there is still no room afterwards.
func (r *reclaimer) Defragment(ctx context.Context) error {
	quota := r.store.Settings.QuotaBackendBytes
	// A database of this size has no room for a large request.
	full := quota - min(int64(r.store.Settings.RequestLimit()), quota/8)
	size, _, err := r.log.Size(ctx)
	alarmed := r.store.Data.Index().Alarmed(int32(pb.AlarmType_NOSPACE))
	switch {
	case err != nil:
		return err
	case quota <= 0, size < full && !(alarmed && size/store.PressedAt >= quota/100):
		return r.log.Defragment(ctx)
	case r.unfinished.Load():
		return errUnfinished
	}
	if err := r.log.Rewrite(ctx); err != nil {
		return err
	}
	if size, _, err = r.log.Size(ctx); err != nil || size < full {
		return err
	}
	return reason.StillFull.Errorf(codes.Unknown, "keelson: after the defragmentation the database still has %d bytes, and the quota is %d: delete keys and compact, "+
		"or raise --quota-backend-bytes; if that was done, end the old transactions of other programs in Postgres, which keep deleted rows", size, quota)
}

// scrubRequests lets a server ask the keeper for a scrub. Only the keeper knows which entries its backup and its history still need.
//
// The servers do not connect to each other, so the request and the answer travel in their announcements. Both are positions of the log.
// The keeper sees a request at its next announcement.
type scrubRequests struct {
	roster *Roster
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

package reclaim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/internal/status/top"
	"github.com/keelson-io/keelson/server/history/historypb"
)

// DefaultTimeout is the default of Options.Timeout.
const DefaultTimeout = 30 * time.Minute

// spared lists how much history a run leaves, in the order in which it tries. kube-apiserver leaves at least five minutes too.
var spared = []time.Duration{5 * time.Minute, time.Minute, 0}

// Options configures a run.
type Options struct {
	// Servers says how to reach the store as root. See also Through.
	Servers top.Options
	// DryRun changes nothing.
	DryRun bool
	// UpTo is the revision to compact to, whatever its age. The run then goes no further. With 0 the run chooses.
	UpTo int64
	// Timeout limits each step, such as the defragmentation of one member.
	Timeout time.Duration
	// RaiseQuota has the steps that raise the quota. The default is what the server advises.
	RaiseQuota []remedy.Step
	// Progress is called before each long step. Optional.
	Progress func(step string)
}

// Through returns Options.Servers for a store that has one server or a shared database. Run does not close the connection.
// It calls the services KV, Maintenance, Usage and History.
func Through(conn grpc.ClientConnInterface) top.Options {
	dial := func(context.Context, string) (top.Conn, error) { return borrowed{conn}, nil }
	return top.Options{Endpoints: []string{"the store"}, Dial: dial, Timeout: time.Minute}
}

type borrowed struct{ grpc.ClientConnInterface }

func (borrowed) Close() error { return nil }

// Run refuses to begin with these errors.
var (
	ErrNotRoot  = errors.New("only a user with the role root may reclaim space")
	ErrNoLeader = errors.New("the store has no leader, so it cannot compact: 'keelson status' says what to do")
)

type run struct {
	opts   Options
	result *Result
	// before is the first measurement, and now the latest.
	before, now *state
	// ageError says why the server could not tell the age of its revisions.
	ageError error
	// passedBackup is set if a compaction has gone beyond the continuous backup.
	passedBackup bool
	// shrunk has the members that were defragmented. The size of another member may have fallen only in its memory.
	shrunk []uint64
}

// Run frees what it can. It returns an error only if it could not begin, or if ctx ends. Other failures are problems in the result.
func Run(ctx context.Context, o Options) (_ *Result, err error) {
	r := &run{opts: o, result: &Result{DryRun: o.DryRun, UpTo: o.UpTo, Databases: []Database{}, Problems: []Problem{}}}
	if r.before, err = r.measure(ctx); err != nil {
		return nil, err
	}
	r.now = r.before
	if newest := r.now.leader().Revision; o.UpTo > newest {
		return nil, fmt.Errorf("cannot compact up to revision %d: the store is at %d", o.UpTo, newest)
	}
	if o.UpTo > 0 && r.now.leader().isStandby() {
		return nil, errors.New("the store is a standby, and follows the compactions of its source: compact the source instead")
	}
	if o.DryRun {
		r.plan(ctx)
	} else if err := r.free(ctx); err != nil {
		r.fail("measure the store again", err)
	} else {
		r.judge(ctx)
	}
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	r.describe()
	r.result.Done = len(r.result.Problems) == 0
	return r.result, nil
}

// steps returns how much history the run leaves, in the order in which it tries.
func (r *run) steps() []time.Duration {
	if r.opts.UpTo > 0 {
		return []time.Duration{0} // that revision may be the newest
	}
	return spared
}

// free returns an error if the state of the store is unknown afterwards.
func (r *run) free(ctx context.Context) error {
	for i, keep := range r.steps() {
		if compacted := r.compact(ctx, keep); compacted || i == 0 {
			r.defragment(ctx)
			if err := r.measureAgain(ctx); err != nil {
				return err
			}
		}
		// After a failure, only writes that would stay blocked are worth more history.
		if len(r.result.Problems) > 0 && !r.now.blockedByData() || !r.now.needsCompaction() {
			break
		}
	}
	if len(r.now.alarms(pb.AlarmType_NOSPACE)) == 0 || !r.now.hasRoom() {
		return nil
	}
	r.disarm(ctx)
	return r.measureAgain(ctx)
}

// call runs one step on a new connection, because a login may expire during a defragmentation.
func (r *run) call(ctx context.Context, m member, step func(context.Context, top.Conn) error) error {
	ctx, cancel := context.WithTimeout(ctx, cmp.Or(r.opts.Timeout, DefaultTimeout))
	defer cancel()
	conn, err := r.opts.Servers.Dial(ctx, m.endpoint)
	if err != nil {
		return err
	}
	defer conn.Close()
	return step(ctx, conn)
}

func (r *run) progress(step string) {
	if r.opts.Progress != nil {
		r.opts.Progress(step)
	}
}

// anyKey is for calls of which only the header matters.
var anyKey = []byte{0}

// target returns the revision of a compaction that leaves so much history. It returns 0 if there is nothing to compact.
func (r *run) target(ctx context.Context, keep time.Duration) int64 {
	leader := r.now.leader()
	if leader.isStandby() {
		return 0 // it would pass the compaction on to its source
	}
	revision := cmp.Or(r.opts.UpTo, leader.Revision)
	if keep > 0 {
		revision = 0
		moment := &historypb.Moment{At: &historypb.Moment_UnixMs{UnixMs: r.now.ago(keep)}}
		err := r.call(ctx, leader, func(ctx context.Context, conn top.Conn) error {
			stream, err := historypb.NewHistoryClient(conn).Rewound(ctx, &historypb.RewoundRequest{Keys: &historypb.Range{Key: anyKey}, To: moment})
			if err != nil {
				return err
			}
			first, err := stream.Recv()
			revision = first.GetRevision()
			return err
		})
		for _, detail := range status.Convert(err).Details() {
			if earliest, ok := detail.(*historypb.Moment); ok { // a wrong clock has left several candidates
				revision, err = earliest.GetRevision(), nil
			}
		}
		if err != nil && status.Code(err) != codes.OutOfRange { // OutOfRange: all history is younger
			r.ageError = err
		}
	}
	if revision <= max(leader.CompactRevision, 1) {
		return 0
	}
	return revision
}

// compact reports whether the store has been compacted since the last measurement.
func (r *run) compact(ctx context.Context, keep time.Duration) bool {
	revision := r.target(ctx, keep)
	if revision == 0 {
		return false
	}
	r.progress(fmt.Sprintf("compacting up to revision %d", revision))
	backedUp := r.awaitBackup(ctx, keep)
	switch err := r.call(ctx, r.now.leader(), func(ctx context.Context, conn top.Conn) error {
		_, err := pb.NewKVClient(conn).Compact(ctx, &pb.CompactionRequest{Revision: revision, Physical: true})
		return err
	}); {
	case err == nil:
		r.passedBackup = r.passedBackup || !backedUp
		r.result.Compaction = &Compaction{Revision: revision, KeptSeconds: int64(keep.Seconds())}
	case !errors.Is(rpctypes.Error(err), rpctypes.ErrCompacted): // another compactor may have been faster
		r.fail("compact the store", err)
		return false
	}
	return true
}

func (r *run) defragment(ctx context.Context) {
	r.shrunk = nil
	for _, m := range r.now.databases {
		r.progress("defragmenting " + m.name)
		if err := r.call(ctx, m, func(ctx context.Context, conn top.Conn) error {
			// The read waits until the member has applied the compaction. If it fails, there may still be free space to return.
			_, _ = pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: anyKey, CountOnly: true})
			_, err := pb.NewMaintenanceClient(conn).Defragment(ctx, &pb.DefragmentRequest{})
			return err
		}); err != nil && reason.Of(err) != reason.StillFull {
			r.fail("defragment "+m.name, err)
		} else {
			r.shrunk = append(r.shrunk, m.id())
		}
	}
}

func (r *run) disarm(ctx context.Context) {
	err := r.call(ctx, r.now.leader(), func(ctx context.Context, conn top.Conn) error {
		for _, id := range r.now.alarms(pb.AlarmType_NOSPACE) {
			request := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: id, Alarm: pb.AlarmType_NOSPACE}
			if _, err := pb.NewMaintenanceClient(conn).Alarm(ctx, request); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		r.fail("disarm the alarm NOSPACE", err)
	}
	r.result.Disarmed = err == nil
}

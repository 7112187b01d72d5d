// Package reclaim frees the space of a running store: it compacts, defragments, and disarms the alarm NOSPACE. It is a client of the
// store, and uses only calls that released servers have. It neither prints nor parses flags.
//
// Invariants:
//
//   - It changes no key. That includes compact_rev_key: kube-apiserver's compactor goes on after a compaction by somebody else.
//   - It compacts the last five minutes only for Options.UpTo, or while a condition remains that this may end. The result then says so.
//   - It defragments one database at a time, and a shared one through one server.
//   - It disarms only NOSPACE, and only if each voter that answers has room. It leaves a member with the alarm CORRUPT alone.
//   - A result has no problem only if all members have answered, and a new measurement shows no condition of space.
//   - It lets the continuous backup upload what a compaction would take from it. If it cannot, the result says so.
//
// Runs may overlap with each other and with other compactors. A run that was interrupted can be repeated.
package reclaim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/internal/status/top"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/history/historypb"
	"github.com/keelson-io/keelson/server/remedy"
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
		r.judge()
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

const (
	// pressedPercent is the part of the quota from which a server no longer keeps compacted history for its continuous backup.
	pressedPercent = 80
	// backupPatience limits the wait for an upload. Writes may be failing meanwhile.
	backupPatience, backupCheck = 30 * time.Second, time.Second
)

// risksBackup reports whether a compaction up to a moment may delete changes that the continuous backup lacks.
func (s *state) risksBackup(unixMs int64) bool {
	return s.any(func(m member) bool {
		return m.ContinuousBackup != nil && (m.diskFull() || m.QuotaBytes > 0 && m.SizeBytes >= m.QuotaBytes/100*pressedPercent)
	}) && !s.any(func(m member) bool { return m.ContinuousBackup.GetLastUnixMs() >= unixMs })
}

func (s *state) uploadsSoon() bool {
	return s.any(func(m member) bool {
		b := m.ContinuousBackup
		return b.GetInCharge() && !b.Failing && b.IntervalMs < backupPatience.Milliseconds()
	})
}

// awaitBackup reports whether a compaction that leaves so much history is safe for the continuous backup. A compaction
// ahead of the upload would take versions from the backup that it never gets.
func (r *run) awaitBackup(ctx context.Context, keep time.Duration) bool {
	moment, deadline := r.now.ago(keep), time.Now().Add(backupPatience)
	for r.now.risksBackup(moment) {
		if !r.now.uploadsSoon() || time.Now().After(deadline) || !wait.Sleep(ctx, backupCheck) || r.measureAgain(ctx) != nil {
			return false
		}
	}
	return true
}

// A database has room if a large request fits, or this part of a small quota is free. A server's own rule is the same.
const largeRequest, roomPart = 1536 << 10, 8

var errCorrupt = errors.New("no voter without the alarm CORRUPT has responded: 'keelson status' says what to do")

type member struct {
	*usagepb.OverviewResponse
	name, endpoint string
}

func (m member) id() uint64 { return m.Responder.GetMemberId() }

func (m member) is(role func(*usagepb.Server) bool) bool {
	return slices.ContainsFunc(m.Servers, func(s *usagepb.Server) bool { return s.MemberId == m.id() && role(s) })
}

func (m member) corrupt() bool {
	return slices.ContainsFunc(m.Alarms, func(a *usagepb.RaisedAlarm) bool {
		return a.Type == pb.AlarmType_CORRUPT.String() && (a.MemberId == 0 || a.MemberId == m.id())
	})
}

func (m member) diskFull() bool {
	return slices.ContainsFunc(m.Conditions, func(c *usagepb.Condition) bool { return c.Name == string(condition.DiskFull) })
}

// isStandby relies on the rule that a standby always reports one of these conditions.
func (m member) isStandby() bool {
	return slices.ContainsFunc(m.Conditions, func(c *usagepb.Condition) bool {
		return slices.Contains([]condition.Name{condition.Standby, condition.StandbyBehind, condition.SourceChanged}, condition.Name(c.Name))
	})
}

func (m member) roomAt(size int64) bool {
	return m.QuotaBytes <= 0 || size < m.QuotaBytes-min(largeRequest, m.QuotaBytes/roomPart)
}

func (m member) nearlyFullAt(size int64) bool {
	return m.QuotaBytes > 0 && float64(size) >= health.NearlyFull*float64(m.QuotaBytes)
}

// state is one measurement of a store.
type state struct {
	// databases has one voter for each database that can be defragmented. It is not empty. The leader is last, if it has answered.
	databases []member
	learners  []member
	// absent has the members with a database of their own that have not answered.
	absent []top.Server
	// overviews has the responses of all servers.
	overviews []*usagepb.OverviewResponse
	// space is nil for etcd, which cannot count it.
	space *usagepb.SpaceResponse
}

func (r *run) measure(ctx context.Context) (*state, error) {
	overviews, servers, err := r.opts.Servers.WithEtcd().Overviews(ctx)
	if err != nil {
		return nil, err
	}
	s, err := newState(overviews, servers)
	if err != nil {
		return nil, err
	}
	if s.space, err = r.count(ctx, s.leader()); err != nil && status.Code(err) != codes.Unimplemented {
		return nil, fmt.Errorf("add up the keys: %w", err)
	}
	for _, m := range s.databases {
		m.LiveBytes, m.OldBytes = s.space.GetTotal().GetBytes(), s.space.GetTotal().GetOldBytes()
	}
	return s, nil
}

func (r *run) measureAgain(ctx context.Context) error {
	s, err := r.measure(ctx)
	if err == nil {
		r.now = s
	}
	return err
}

func (r *run) count(ctx context.Context, m member) (space *usagepb.SpaceResponse, err error) {
	err = r.call(ctx, m, func(ctx context.Context, conn top.Conn) error {
		space, err = usagepb.NewUsageClient(conn).Space(ctx, &usagepb.SpaceRequest{Fresh: true})
		return err
	})
	return space, err
}

// newState takes the results of top.Options.Overviews.
func newState(overviews []*usagepb.OverviewResponse, servers []top.Server) (*state, error) {
	switch best := overviews[0]; {
	case best.Responder.GetRestricted():
		return nil, ErrNotRoot
	case !slices.ContainsFunc(best.Servers, (*usagepb.Server).GetLeader):
		return nil, ErrNoLeader
	}
	s := &state{overviews: overviews}
	var leaders []member
	for _, server := range servers {
		i := slices.IndexFunc(overviews, func(o *usagepb.OverviewResponse) bool { return o.Responder.GetMemberId() == server.ID })
		if i < 0 {
			s.absent = append(s.absent, server)
			continue
		}
		switch m := (member{overviews[i], string(server.Name), string(server.Endpoint)}); {
		case m.corrupt():
		case m.SizeError != "":
			server.Error = top.Name(m.SizeError)
			s.absent = append(s.absent, server)
		case m.is((*usagepb.Server).GetLearner):
			s.learners = append(s.learners, m)
		case m.is((*usagepb.Server).GetLeader):
			leaders = append(leaders, m)
		default:
			s.databases = append(s.databases, m)
		}
	}
	s.databases = append(s.databases, leaders...)
	switch {
	case len(s.databases) == 0 && len(s.absent) > 0:
		return nil, fmt.Errorf("%s has not reported its size: %s", s.absent[0].Name, s.absent[0].Error)
	case len(s.databases) == 0:
		return nil, errCorrupt
	case slices.ContainsFunc(overviews, (*usagepb.OverviewResponse).GetSharedDatabase):
		// Only the leader knows what the continuous backup still needs.
		shared := s.leader()
		shared.name = "the database"
		s.databases = []member{shared}
		s.absent = nil
	}
	return s, nil
}

// leader returns another voter if the leader has not answered.
func (s *state) leader() member { return s.databases[len(s.databases)-1] }

// ago returns a moment before the measurement, on the server's clock.
func (s *state) ago(d time.Duration) (unixMs int64) {
	return s.leader().Responder.GetNowUnixMs() - d.Milliseconds()
}

// alarms returns the members that an alarm names.
func (s *state) alarms(kind pb.AlarmType) (ids []uint64) {
	for _, a := range s.leader().Alarms {
		if a.Type == kind.String() {
			ids = append(ids, a.MemberId)
		}
	}
	return ids
}

func (s *state) any(holds func(member) bool) bool { return slices.ContainsFunc(s.databases, holds) }

func (s *state) hasRoom() bool {
	return !s.any(func(m member) bool { return !m.roomAt(m.SizeBytes) })
}

// blockedByData reports whether the data leave no room, even without the free space.
func (s *state) blockedByData() bool {
	return s.any(func(m member) bool { return !m.roomAt(m.SizeInUseBytes) })
}

// conditions returns those of the named conditions that hold for a member.
func (m member) conditions(names ...condition.Name) []condition.Condition {
	return slices.DeleteFunc(health.Judge(m.OverviewResponse), func(c condition.Condition) bool { return !slices.Contains(names, c.Name) })
}

// leastSize returns a lower bound for the size of a database without its old versions.
func (s *state) leastSize(m member) int64 {
	if s.space == nil {
		return 0
	}
	const rowOverhead, sparsePages = 256, 2
	old := m.OldBytes + m.Retained.GetBytes() + rowOverhead*(s.space.Total.GetOldVersions()+m.Retained.GetVersions())
	return max(m.LiveBytes, m.SizeInUseBytes-sparsePages*old)
}

// needsCompaction reports whether a condition holds that would end without the old versions. Only that is worth the last minutes
// of history, because watches that lag must then list again.
func (s *state) needsCompaction() bool {
	alarmed := len(s.alarms(pb.AlarmType_NOSPACE)) > 0
	return s.any(func(m member) bool {
		return alarmed && !m.roomAt(m.SizeBytes) && m.roomAt(m.LiveBytes) ||
			m.diskFull() && m.OldBytes >= largeRequest ||
			m.nearlyFullAt(m.SizeBytes) && !m.nearlyFullAt(s.leastSize(m)) ||
			len(m.conditions(condition.OldBytes, condition.NoCompaction)) > 0
	}) && (s.space == nil || s.space.Total.GetOldVersions() > 0)
}

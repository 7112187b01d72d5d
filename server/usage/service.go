// Package usage tells what fills a store and who uses it. It implements the service keelson.v1.Usage, and the metrics by prefix.
// It knows neither SQL nor flags.
//
// Space is added up on request, from one immutable index (space.go). Everything else comes from Counters, which are always on.
//
//   - Counting waits for nothing but short locks. It allocates only for a new name, a new period or a sample.
//   - The number of counted names and the length of each are limited. What does not fit is still part of the totals.
//   - Counters that see nothing for as long as they remember give their memory back, and then have no timer.
//   - Every server counts every write of the store. It counts only the clients that are connected to it.
//   - A store has one walk of its index at a time. A walk holds no lock that a write needs.
//   - An answer for a user other than root is built only from keys that the user may read, and from the user's own calls.
package usage

import (
	"cmp"
	"context"
	"errors"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/kube"
	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const (
	defaultSpaceRows, maxSpaceRows = 100, 100_000
	defaultWindowMS                = 60_000
	minProveMS, maxProveMS         = 1000, 60_000
	// sizeTimeout limits the wait for the database's size, so that the rest of the overview is there when the database hangs.
	sizeTimeout = 2 * time.Second
	// countTimeout limits a count of the old versions that no client waits for.
	countTimeout = 30 * time.Second
)

// IndexReader is the part of sqllog.Store that the service reads.
type IndexReader interface {
	Index() *mvcc.Index
	Linearizable(ctx context.Context) (*mvcc.Index, error)
	RetentionStats() sqllog.Kept
}

// Options configures a Service. The functions are required, unless they say otherwise.
type Options struct {
	Store    IndexReader
	Counters *Counters
	// Cluster and Member are the IDs of the store and of this server.
	Cluster, Member uint64
	// Members returns all servers, and Leader the ID of the leader.
	Members func() []*pb.Member
	Leader  func() uint64
	// RepairBackup returns the plan for a backup that fails or is late, with its destination. Optional.
	RepairBackup func() remedy.Plan
	// Setup completes the plans of conditions. Optional.
	Setup func() health.Setup
	// SyncMode describes --sync. Optional.
	SyncMode func() *usagepb.SyncMode
	// SharedDatabase is set if all servers use one database.
	SharedDatabase bool
	// Size returns the size of the database, and how much of it is in use.
	Size func(ctx context.Context) (total, inUse int64, err error)
	// QuotaBytes is 0 if there is no quota.
	QuotaBytes int64
	// CompactEvery is the period of the automatic compaction, or 0. Retention is --history-retention.
	CompactEvery, Retention time.Duration
	// Backups returns the state of each backup, or nil if it is not configured. Optional.
	Backups func() (scheduled, continuous *usagepb.BackupState)
	// Conditions is the server's list. The service adds those that follow from its overview. Optional.
	Conditions *condition.List
	// NearQuota reports whether one of the selected ranges causes the condition at_quota. It is called only while that holds.
	NearQuota func(selected func(mvcc.Range) bool) bool
	// Disk returns the last known state of the disk, or nil. Optional.
	Disk func() *usagepb.Disk
	// View looks at the other machines, and returns the overview's field of that name. It should take a few seconds at most. Optional.
	View func(context.Context) []byte
}

// Service implements keelson.v1.Usage. The context of a call must carry its caller: see sqllog.WithCaller.
type Service struct {
	usagepb.UnsafeUsageServer
	opts   Options
	judged *verdicts
	// fewOld is the last count at which the old versions were too few for a condition.
	fewOld atomic.Pointer[oldCount]
}

// New returns the service of one store.
func New(o Options) *Service {
	return &Service{opts: o, judged: &verdicts{part: o.Conditions.NewPart()}}
}

func (s *Service) responder(v *viewer, now int64) *usagepb.Responder {
	o := &s.opts
	r := &usagepb.Responder{ClusterId: o.Cluster, MemberId: o.Member, NowUnixMs: now, StartedUnixMs: o.Counters.startedAt(), Restricted: v.restricted}
	for _, m := range o.Members() {
		if m.ID == o.Member {
			r.Name = m.Name
		}
	}
	return r
}

func (s *Service) retained() *usagepb.Retained {
	k := s.opts.Store.RetentionStats()
	return &usagepb.Retained{Versions: max(k.Entries-k.Others, 0), Bytes: k.Bytes, RetentionMs: s.opts.Retention.Milliseconds()}
}

// Space implements usagepb.UsageServer.
func (s *Service) Space(ctx context.Context, r *usagepb.SpaceRequest) (*usagepb.SpaceResponse, error) {
	q, err := queryOf(r)
	if err != nil {
		return nil, err
	}
	call, ix := spaceCall{index: s.opts.Store.Index, compact: -1}, s.opts.Store.Index()
	if r.Fresh {
		if ix, err = s.opts.Store.Linearizable(ctx); err != nil {
			return nil, status.Errorf(codes.Unavailable, "keelson: the server cannot tell whether its data is current: %v", err)
		}
		call.revision, call.compact = ix.Rev, ix.Compact
	}
	v, err := newViewer(ix, sqllog.CallerOf(ctx))
	if err != nil {
		return nil, err
	}
	if !v.readsAll(q.prefix) {
		if r.Whole {
			return nil, rpctypes.ErrGRPCPermissionDenied
		}
		q.user, q.authRev, call.readable = v.caller.User, ix.AuthRev, v.readable
	}
	call.query = q
	s.opts.Counters.use(s.opts.Counters.unixMS())
	result, err := s.opts.Counters.spaces.get(ctx, call)
	if err != nil {
		return nil, status.FromContextError(err).Err()
	}
	resp := &usagepb.SpaceResponse{
		Responder: s.responder(v, s.opts.Counters.unixMS()), Revision: result.revision,
		Other: result.other.message(), OtherRows: result.otherRows, Total: result.total.message(),
	}
	for _, row := range result.rows {
		describe := v.describePrefix
		if row.single {
			describe = v.describeKey
		}
		resp.Rows = append(resp.Rows, &usagepb.SpaceRow{Group: describe(row.name), Amount: row.message()})
	}
	if !v.restricted {
		resp.Retained = s.retained()
	}
	return resp, nil
}

func queryOf(r *usagepb.SpaceRequest) (q spaceQuery, err error) {
	switch {
	case r.Limit < 0 || r.Limit > maxSpaceRows:
		return q, status.Errorf(codes.InvalidArgument, "keelson: limit must be from 0 to %d", maxSpaceRows)
	case usagepb.SpaceRequest_By_name[int32(r.By)] == "":
		return q, status.Errorf(codes.InvalidArgument, "keelson: this server does not know the grouping %d: upgrade it", r.By)
	case r.Depth < 0 || (r.Depth > 0) != (r.By == usagepb.SpaceRequest_BY_PATH):
		return q, status.Error(codes.InvalidArgument, "keelson: depth must be at least 1 with BY_PATH, and 0 otherwise")
	}
	return spaceQuery{
		prefix: string(r.Prefix), namespace: string(r.Namespace), by: r.By, depth: int(r.Depth), limit: cmp.Or(int(r.Limit), defaultSpaceRows),
	}, nil
}

type activityQuery struct {
	*usagepb.ActivityRequest
	viewer *viewer
	window window
}

// full reports whether a list of n rows has reached the limit.
func (q *activityQuery) full(n int) bool { return q.Limit > 0 && n >= int(q.Limit) }

// Activity implements usagepb.UsageServer.
func (s *Service) Activity(ctx context.Context, r *usagepb.ActivityRequest) (*usagepb.ActivityResponse, error) {
	if r.WindowMs < 0 || r.Limit < 0 {
		return nil, status.Error(codes.InvalidArgument, "keelson: window_ms and limit must not be negative")
	}
	v, err := newViewer(s.opts.Store.Index(), sqllog.CallerOf(ctx))
	if err != nil {
		return nil, err
	}
	c, now := s.opts.Counters, s.opts.Counters.unixMS()
	q := &activityQuery{ActivityRequest: r, viewer: v, window: windowOf(now, cmp.Or(r.WindowMs, defaultWindowMS))}
	started := min(c.startedAt(), now) // the clock may have been set back
	shown := window{from: max(now-keptMS+slotMS, started) / slotMS * slotMS, now: now}
	resp := &usagepb.ActivityResponse{
		Responder: s.responder(v, now), WindowMs: max(now-max(q.window.from, started), 1), SlotMs: slotMS, FirstSlotUnixMs: shown.from,
	}
	written := c.writes.copy(q.window)
	written.report(resp, q, shown)
	reportHotKeys(resp, q, written.hot)
	c.clients.report(resp, q)
	return resp, nil
}

// viewer is the caller of one request, with the index that has the caller's rights. A user other than root must learn nothing
// about keys that it may not read.
type viewer struct {
	ix     *mvcc.Index
	caller *mvcc.Caller
	// restricted is set if authentication is on and the caller is not root.
	restricted bool
	// readable reports whether the caller may read a key. It is nil if the caller may read all.
	readable func(key string) bool

	// lastRoot and lastIsKube remember the last result of isKube.
	lastRoot   string
	lastIsKube bool
}

// newViewer returns a gRPC error if the login is not valid.
func newViewer(ix *mvcc.Index, caller *mvcc.Caller) (*viewer, error) {
	v := &viewer{ix: ix, caller: caller, restricted: ix.CheckRoot(caller) != nil}
	var err error
	switch v.readable, err = ix.Readable(caller); {
	case err == nil:
	case errors.Is(err, mvcc.ErrPermissionDenied):
		v.readable = func(string) bool { return false }
	case errors.Is(err, mvcc.ErrAuthOldRevision):
		return nil, rpctypes.ErrGRPCAuthOldRevision
	case errors.Is(err, mvcc.ErrUserEmpty):
		return nil, rpctypes.ErrGRPCUserEmpty
	default:
		return nil, rpctypes.ErrGRPCInvalidAuthToken
	}
	return v, nil
}

// rangeOf returns the keys that begin with prefix. No key is empty, and a permission for all keys begins with a zero byte.
func rangeOf(prefix string) mvcc.Range {
	return mvcc.Range{Start: max(prefix, "\x00"), End: kube.PrefixEnd(prefix)}
}

func (v *viewer) reads(key string) bool { return v.readable == nil || v.readable(key) }

// readsAll reports whether the caller may read every key that begins with prefix.
func (v *viewer) readsAll(prefix string) bool {
	return v.readable == nil || v.ix.CheckRead(v.caller, rangeOf(prefix)) == nil
}

// seesUser reports whether the caller may see the calls of a user, whose name may be clipped.
func (v *viewer) seesUser(name string) bool {
	return !v.restricted || name != "" && len(name) < maxName && name == v.caller.User
}

// isKube reports whether a root belongs to Kubernetes. Every cluster has namespaces.
func (v *viewer) isKube(root string) bool {
	if root != v.lastRoot {
		namespaces := root + "namespaces/"
		v.lastRoot = root
		v.lastIsKube = kube.IsWellKnownRoot(root) || v.readsAll(namespaces) && v.ix.Count(rangeOf(namespaces), v.ix.Rev) > 0
	}
	return v.lastIsKube
}

func (v *viewer) describePrefix(prefix string) *usagepb.KeyGroup {
	g := &usagepb.KeyGroup{Prefix: []byte(prefix)}
	if o, ok := kube.ParseKey(prefix); ok && o.Name == "" && v.isKube(o.Root) {
		g.Root, g.Resource, g.Namespace = []byte(o.Root), []byte(o.Resource), []byte(o.Namespace)
		if g.Kind = usagepb.KeyGroup_KIND_RESOURCE; o.Namespace != "" {
			g.Kind = usagepb.KeyGroup_KIND_NAMESPACE
		}
	}
	return g
}

func (v *viewer) describeKey(key string) *usagepb.KeyGroup {
	g := &usagepb.KeyGroup{Prefix: []byte(key), Kind: usagepb.KeyGroup_KIND_KEY}
	if o, ok := kube.ParseKey(key); ok && v.isKube(o.Root) {
		g.Root, g.Resource, g.Namespace, g.Name = []byte(o.Root), []byte(o.Resource), []byte(o.Namespace), []byte(o.Name)
	}
	return g
}

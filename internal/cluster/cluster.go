package cluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/witness"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/server/start"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/lessor"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Options configures a Cluster. The fields from Witness on are optional.
type Options struct {
	// Flags has the data directory, the initial members and Raft's settings.
	Flags   Flags
	Logger  *slog.Logger
	Metrics *metrics.Metrics
	// Conditions gets the states that need an operator. Optional.
	Conditions *condition.List
	// ClientURLs returns the URLs that this member publishes. They must be final when the store runs.
	ClientURLs func() []string
	// Listen opens the sockets of the peer URLs. It is not called while the member is alone.
	Listen func() ([]*listen.Listener, error)
	// Dialing has the settings for connections to the other members.
	Dialing peer.Dialing

	// Witness is --witness. It turns on the rules of drivers/raft/PAIR.md, and needs --peers.
	Witness *witness.Place
	// ChecksPeers is set if the peer port demands a verified certificate.
	ChecksPeers bool
	// CompareBackup compares a member's data with the backups, for the advice after a lost majority. It may block.
	CompareBackup func(context.Context, DataExtent) *peerspb.Backup
	// Small is set for one of many stores in a process. It saves files, memory and wakeups.
	Small bool
}

// Cluster implements store.Replicated for a server whose log is replicated by Raft. The server may be the only member.
// It has what all members do: it leads, changes Raft's configuration, serves the peer port, and stops.
type Cluster struct {
	*replica
	*links
	kind
	// manager is nil without --peers, and pair is nil without --witness. A pair needs a manager.
	manager *manager
	pair    *pair

	port    peerPort
	rivalry *rivalry
	reports *removalReports
	// began is the time in the note Founded, in Unix milliseconds, or 0. strangers has the callers that checkStrangers must look into.
	began     uint64
	strangers chan uint64

	clientURLs func() []string
	small      bool
	// founders is the request that records the initial members. The first leader commits it if the log lists no members.
	founders *mvcc.Bootstrap

	// Bind sets these parts of the store.
	lessor      *lessor.Lessor
	tracer      store.Tracer // nil without tracing
	leadersPart func(method string) store.LeadersPart
	clock       *store.Clock

	// noLeader is closed after a long time without a leader. detectNoLeader closes and replaces the channel.
	noLeader atomic.Pointer[chan struct{}]
	// corrupted points to a channel that is closed while a CORRUPT alarm applies to this member and other voters exist.
	// When that condition ends, a new open channel replaces the closed one. Hold alarmMu to close or replace the channel.
	corrupted atomic.Pointer[chan struct{}]
	alarmMu   sync.Mutex

	lowestTerm atomic.Uint64 // see RaiseTerm

	configuring     lock            // held while a goroutine changes Raft's configuration
	publishing      atomic.Bool     // set once this server has asked to publish its client URLs
	handoverBackoff handoverBackoff // used only by Cluster.run

	gone   chan struct{} // closed when the server stops by itself; the next field holds the reason
	why    error
	goOnce sync.Once
}

func raftOptions(o Flags, path, dir string, logger *slog.Logger) raft.Options {
	return raft.Options{
		Database: sqlite.Options{Path: path, Logger: logger}, Dir: dir, Logger: logger, Machine: o.Machine,
		HeartbeatInterval: o.Heartbeat(),
		ElectionTimeout:   o.Election(),
		PreVote:           o.PreVote, SnapshotCount: o.SnapshotCount, CatchUpEntries: o.SnapshotCatchUpEntries,
		Timeout: o.RequestTimeout(), NoDirectIO: o.NoDirectIO, SaveRarely: o.Relaxed(),
	}
}

// These are the settings of SQLite with Options.Small.
const (
	smallReaders     = 2
	smallWriterCache = 512 << 10
	smallReaderCache = 128 << 10
	smallFreePages   = 25 // by default 16 MiB stay free for ten minutes, and the store may never be loaded for so long
)

// useSmallCaches implements Options.Small. The stores of a host share a cache of values, which makes up for their small page caches.
func useSmallCaches(o *raft.Options) {
	db := &o.Database
	o.Small = true
	db.Readers = smallReaders
	db.WriterCache = smallWriterCache
	db.ReaderCache = smallReaderCache
	db.FreePages = smallFreePages
}

// Open carries out a step that opens the log: start.Found, Join, Open or Recover. The caller must have claimed the directories, and
// must call Close.
func Open(ctx context.Context, o Options, step start.Step, dir *datadir.Contents) (*Cluster, error) {
	// This check comes first, so that the operator can go on with any release. A member that it misses is refused later, by package peer.
	if err := o.Dialing.CheckVersions(ctx, o.Flags.ownURLs(), o.Flags.otherURLs()); err != nil {
		return nil, err
	}
	r := &replica{
		flags: o.Flags, logger: o.Logger, counted: o.Metrics, conditions: o.Conditions, dialing: o.Dialing,
		forcing: newForcing(&o.Flags, step), witnessed: o.Witness != nil, hadPact: dir.Has(datadir.Pact),
	}
	c := &Cluster{
		replica: r, links: newLinks(r), port: peerPort{listen: o.Listen, needed: make(chan struct{})},
		rivalry: &rivalry{list: o.Conditions}, reports: &removalReports{heard: map[uint64]bool{}},
		clientURLs: o.ClientURLs, small: o.Small, configuring: make(lock, 1), gone: make(chan struct{}),
	}
	c.noLeader.Store(new(make(chan struct{})))
	c.corrupted.Store(new(make(chan struct{})))
	if dir.RaftPath != c.flags.RaftDir() {
		c.warnUnusedWALDir()
	}
	options := c.raftOptions(dir.RaftPath)
	if err := c.bootstrap(ctx, options, step); err != nil {
		return nil, err
	}
	c.chooseKind(o, dir, &options)
	if err := c.openLog(ctx, options); err != nil {
		return nil, err
	}
	return c, nil
}

// Log returns the replicated log.
func (c *Cluster) Log() *raft.Log { return c.log }

func (c *Cluster) raftOptions(dir string) raft.Options {
	o := raftOptions(c.flags, datadir.Database.In(c.flags.DataDir), dir, c.logger)
	o.AcceptMixed = c.forcing != nil
	o.Witnessed = c.witnessed
	o.Diverged = func(id uint64) { c.rivalry.diverged.Store(id, int64(0)) }
	o.LostCommitted = c.learnOfCutLog
	o.NewCopyJudge = func() raft.CopyJudge { return &copyJudge{own: c.store.Index, logger: c.logger} }
	o.Synced = c.counted.Synced
	o.Saved = c.counted.Committed
	o.Written = c.counted.Written
	o.MarkerMoved = c.counted.Marked
	o.Copied = c.counted.Copied
	if c.small {
		useSmallCaches(&o)
	}
	return o
}

func (c *Cluster) openLog(ctx context.Context, o raft.Options) error {
	mayForce, err := c.checkForcing(ctx, o)
	if err != nil {
		return withRemovalAdvice(err)
	}
	if c.log, err = raft.Open(ctx, o); err != nil {
		return err
	}
	if err := datadir.Guard(c.flags.DataDir); err != nil {
		c.logger.Warn("the data directory could not be protected from an etcd that starts on it", "error", err)
	}
	if c.forcing == nil {
		return nil
	}
	if c.manager != nil {
		err = c.manager.beginFork(raft.IsForcing(o.Dir))
	}
	if _, hasRaftLog := c.log.Identity(); err == nil && hasRaftLog {
		err = withRemovalAdvice(c.log.ForceNew(ctx, mayForce))
	}
	if err != nil {
		return errors.Join(err, c.log.Close())
	}
	return nil
}

// Describe returns what package start must know of the loaded store.
func (c *Cluster) Describe() *start.StoreInfo {
	id, hasRaftLog := c.log.Identity()
	return &start.StoreInfo{Index: c.store.Index(), Cluster: id.Cluster, Member: id.Member, HasRaftLog: hasRaftLog, HadRaftLog: c.log.HadRaftLog()}
}

// Bind implements store.Lifecycle. Between Bind and Start, the last steps of package start may call Describe, Adopt and Force.
func (c *Cluster) Bind(s *store.Store) {
	c.store = s.Data
	c.guard = s.Guard
	c.leadersPart = s.LeadersPart
	c.lessor = s.Lessor
	c.clock = &s.Clock
	c.tracer = s.Tracer
	ix := c.store.Index()
	if c.log.EndUncertain() && c.log.Reserved() {
		c.logger.Warn("writes after this revision may be missing here. A crash alone loses only relaxed writes, but a failing disk can lose others", "last-certain-revision", ix.Rev)
	} else if c.log.EndUncertain() {
		c.logger.Warn("writes after this revision may be missing here. A crash alone loses no acknowledged write, but a failing disk can", "last-certain-revision", ix.Rev)
	}
}

// Start implements store.Lifecycle. It starts Raft.
func (c *Cluster) Start(ctx context.Context) error {
	ix := c.store.Index()
	if c.manager != nil {
		c.manager.loaded(ix)
	}
	c.RaiseTerm(lowestTermOf(ix))
	c.log.StartInTerm(lowestTermOf(ix))
	c.learnOfCutLog()
	c.learnOfRestore()
	err := c.log.Start(func(id raft.Identity) (raft.Network, error) {
		if len(ix.Members()) == 0 && c.known() == nil && !c.log.Alone() {
			if err := c.seedAddresses(ctx, id.Cluster); err != nil {
				c.logger.Warn("the other members do not respond, trying again", "error", err)
			}
		}
		if c.forcing != nil && ix.Removed(id.Member) {
			// A removed member must not force a new cluster. The Raft driver checks that too, but only in the Raft log.
			// That check is not enough, because a removal reaches the store's log first.
			return nil, fmt.Errorf("member %x: %w", id.Member, raft.ErrRemoved)
		}
		if err := c.checkEmptyRaftLog(ctx, id, ix); err != nil {
			return nil, err
		}
		net := c.network(id, c.removedBy, c.reportedDataLoss, func() uint64 { return c.publishedSince(id.Member) })
		c.membersChanged(ix)
		return net, c.initialCheck(ctx)
	})
	if errors.Is(err, raft.ErrRemoved) {
		return c.kind.refuseRemoved(err)
	}
	if err != nil {
		return err
	}
	c.alarmsChanged(ix)
	switch {
	case c.pair != nil:
		err = c.pair.started(ctx)
	case c.manager != nil:
		err = c.manager.started(ctx)
	}
	if err != nil {
		return err
	}
	if err := c.watchForEarlier(ctx, ix); err != nil || !c.needsPeerPort(ix) {
		return err
	}
	return datastore.AwaitUnused(ctx, c.logger, "a peer URL's address", c.port.bind)
}

// needsPeerPort reports whether to serve the peer port. A server that never had other members does not,
// unless --force-new-cluster or --peers is set.
func (c *Cluster) needsPeerPort(ix *mvcc.Index) bool {
	return !c.log.Alone() || len(ix.Members()) > 1 || len(ix.RemovedMembers()) > 0 || c.forcing != nil || len(c.flags.Peers()) > 0
}

// end stops this server.
func (c *Cluster) end(why error) {
	c.goOnce.Do(func() {
		if !errors.As(why, new(*start.Transition)) {
			c.logger.Error("stopping", "error", why)
		}
		c.why = why
		close(c.gone)
	})
}

// ended returns the reason passed to end, or nil.
func (c *Cluster) ended() error {
	if !wait.Closed(c.gone) {
		return nil
	}
	return c.why
}

// A replica is a member's settings, its log and its store. All parts of a member share it. No field changes once the store is loaded.
type replica struct {
	flags      Flags
	logger     *slog.Logger
	counted    *metrics.Metrics
	conditions *condition.List
	dialing    peer.Dialing
	forcing    *forcing // nil unless this member becomes a cluster of its own
	witnessed  bool     // --witness is set
	hadPact    bool     // the member has had a pact before this start

	log   *raft.Log
	store *sqllog.Store // nil until Cluster.Start
	guard *store.Guard  // likewise
}

// Self returns the IDs of this member and its cluster.
func (r *replica) Self() raft.Identity {
	id, _ := r.log.Identity()
	return id
}

// removed reports whether a member is removed both in the store's log and in Raft's configuration.
// A member that is removed only in the log still votes.
func (r *replica) removed(id uint64) bool {
	return r.store.Index().Removed(id) && !r.log.Configured(id)
}

func (r *replica) isCorrupt(id uint64) bool { return r.store.Index().Corrupt(id) }

// leader returns the leader to report to clients. The result is 0 if no leader is known, or if this member's disk hangs.
// The server's own decisions must use r.log.Leader instead, because the detection of a hanging disk depends on timing.
func (r *replica) leader() (leader uint64, leading bool, changed <-chan struct{}) {
	leader, _, leading, changed = r.log.Leader()
	if r.stalled() {
		return 0, false, changed
	}
	return leader, leading, changed
}

// stalled reports whether this member's disk hangs.
func (r *replica) stalled() bool { return wait.Closed(r.log.Halted()) }

const minLeaderTimeout = 3 * time.Second

// leaderTimeout returns how long a member waits for a leader: three election timeouts, as in etcd. The result is at least 3 seconds.
// That leaves time for a removed member to receive several reports of its removal.
func (r *replica) leaderTimeout() time.Duration {
	return max(leaderlessElections*r.flags.Election(), minLeaderTimeout)
}

// absent is datastore.Absent for a member that may be of a pair.
func (r *replica) absent(ix *mvcc.Index) []uint64 {
	if len(r.flags.Peers()) == 0 && !r.hadPact {
		return nil
	}
	return datastore.Absent(r.log, ix)
}

func (r *replica) nameOf(id uint64) string {
	if m := r.store.Index().MemberByID(id); m != nil && m.Name != "" {
		return m.Name
	}
	return fmt.Sprintf("%x", id)
}

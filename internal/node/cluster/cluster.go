package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/internal/node/cluster/witness"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/rules/selfmanage"
	"github.com/keelson-io/keelson/internal/service/condition"
	"github.com/keelson-io/keelson/internal/storage/datadir"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/metrics"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/lessor"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Options configures a Cluster. The fields from Joinable on are optional.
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
	// Joinable is a running cluster that a new server joins, whatever --initial-cluster-state says. See Vacancy.
	Joinable *peer.ClusterView

	// Peers is --peers. It turns on the rules of package selfmanage.
	Peers selfmanage.Peers
	// Witness is --witness. It turns on the rules of drivers/raft/PAIR.md, and needs Peers.
	Witness witness.Place
	// ChecksPeers is set if the peer port demands a verified certificate.
	ChecksPeers bool
	// Admission is the result of Newcomer.Await, for a server that joins.
	Admission *peerspb.Admission
	// Recover is set if the last run ended with Restart.Force.
	Recover bool
	// Rejoined is set if this process has already given up damaged data.
	Rejoined bool
	// CompareBackup compares a member's data with the backups, for the advice after a lost majority. It may block.
	CompareBackup func(context.Context, DataExtent) *peerspb.Backup
	// Small is set for one of many stores in a process. It saves files, memory and wakeups.
	Small bool
}

func (o *Options) initialSize() int { return cmp.Or(int(o.Flags.InitialSize), len(o.Peers)) }

// ownURLs returns this server's peer URLs by the flags.
func (o *Options) ownURLs() []string {
	if rank := o.Peers.Rank(o.Flags.Name); rank >= 0 {
		return []string{o.Peers[rank].URL}
	}
	return o.Flags.AdvertisePeerURLs.Strings()
}

// Cluster implements store.Replicated for a server whose log is replicated by Raft. The server may be the only member.
type Cluster struct {
	flags      Flags
	logger     *slog.Logger
	counted    *metrics.Metrics
	conditions *condition.List
	rivalry    rivalry
	clientURLs func() []string
	listen     func() ([]*listen.Listener, error)
	dialing    peer.Dialing
	joinable   *peer.ClusterView
	admission  *peerspb.Admission
	manager    *manager // nil without --peers
	pair       *pair    // nil without --witness
	wasPaired  bool     // the member has had a pact before this start
	recovering bool     // "keelson member recover" has set flags.ForceNewCluster
	small      bool

	log *raft.Log
	// Start sets these parts of the store.
	store  *sqllog.Store
	lessor *lessor.Lessor
	tracer store.Tracer // nil without tracing
	clock  *store.Clock

	mu        sync.Mutex
	net       *peer.Network // nil before start
	id        raft.Identity
	addresses addresses
	// dropTimers holds the timers that dropPeerLater has started, by member ID. The map is empty once the cluster is closed.
	dropTimers map[uint64]*time.Timer
	closed     bool
	// founders is the request that records the initial members. The first leader commits it if the log lists no members.
	founders *mvcc.Bootstrap
	// noLeader is closed after a long time without a leader. detectNoLeader closes and replaces the channel.
	noLeader chan struct{}
	// corrupted points to a channel that is closed while a CORRUPT alarm applies to this member and other voters exist.
	// When that condition ends, a new open channel replaces the closed one. Hold mu to close or replace the channel.
	corrupted atomic.Pointer[chan struct{}]

	open    chan struct{} // closed once the server needs to listen on its peer URLs
	changed chan struct{} // signals a change of members or alarms; capacity 1
	// configuring is a lock: it holds one element while a goroutine changes Raft's configuration.
	configuring chan struct{}
	gone        chan struct{} // closed when the server stops by itself; the next field holds the reason
	why         error
	goOnce      sync.Once
	leaveOnce   sync.Once // makes removedBy schedule the stop only once
	// publishing is set once this server has asked to publish its client URLs.
	publishing atomic.Bool

	openOnce        sync.Once
	listeners       []*listen.Listener // on the peer URLs; guarded by mu
	forceDone       chan struct{}      // closed when --force-new-cluster is done
	handoverBackoff handoverBackoff    // used only by Cluster.run
	removalReports  removalReports     // guarded by mu
}

func raftOptions(o Flags, path, dir string, logger *slog.Logger) raft.Options {
	return raft.Options{
		Database: sqlite.Options{Path: path, Logger: logger}, Dir: dir, Logger: logger, Machine: o.Machine,
		HeartbeatInterval: o.HeartbeatInterval,
		ElectionTimeout:   o.ElectionTimeout,
		PreVote:           o.PreVote, SnapshotCount: o.SnapshotCount, CatchUpEntries: o.SnapshotCatchUpEntries,
		Timeout: o.RequestTimeout, AcceptMixed: o.ForceNewCluster, NoDirectIO: o.NoDirectIO, ForgetSilentLeader: o.Peers != "",
		SaveRarely: o.Relaxed,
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

// Open opens the log in the data directory. If the directory is new, Open first creates or joins a cluster. It waits a while if
// another process still uses the directory. The caller must call Close.
func Open(ctx context.Context, o Options) (*Cluster, error) {
	c := &Cluster{
		flags: o.Flags, logger: o.Logger, counted: o.Metrics, clientURLs: o.ClientURLs, listen: o.Listen, dialing: o.Dialing, joinable: o.Joinable,
		small: o.Small, conditions: o.Conditions, rivalry: rivalry{list: o.Conditions},
		noLeader: make(chan struct{}), open: make(chan struct{}),
		changed: make(chan struct{}, 1), gone: make(chan struct{}), forceDone: make(chan struct{}), configuring: make(chan struct{}, 1),
		dropTimers: map[uint64]*time.Timer{}, removalReports: removalReports{heard: map[uint64]bool{}},
	}
	c.corrupted.Store(new(make(chan struct{})))
	if len(o.Peers) > 0 {
		c.manager = newManager(c, o)
		c.admission = o.Admission
		c.recovering = o.Recover
	}
	if o.Witness != nil {
		c.pair = &pair{manager: c.manager, place: o.Witness, proof: witness.NewProof(o.Witness), lookAgain: make(chan struct{}, 1)}
	}
	if err := datastore.AwaitUnused(ctx, c.logger, "the data directory "+c.flags.DataDir, func() error { return c.openLog(ctx) }); err != nil {
		return nil, err
	}
	return c, nil
}

// Log returns the replicated log.
func (c *Cluster) Log() *raft.Log { return c.log }

// openLog is one attempt of Open.
func (c *Cluster) openLog(ctx context.Context) error {
	path, err := datadir.DatabasePath(c.flags.DataDir)
	if err != nil {
		return err
	}
	c.addresses = addresses{dropped: map[uint64]bool{}, claims: map[uint64]peerLocation{}}
	c.founders = nil
	dir, err := c.flags.FindRaftDir()
	if err != nil {
		return err
	}
	if dir != c.flags.RaftDir() {
		c.warnUnusedWALDir()
	}
	if err := c.readSideFiles(ctx, raftOptions(c.flags, path, dir, c.logger)); err != nil {
		return err
	}
	o := raftOptions(c.flags, path, dir, c.logger)
	o.Diverged = func(id uint64) { c.rivalry.diverged.Store(id, true) }
	if c.manager != nil {
		o.MayVote = c.manager.asked.Load
		o.MayFollowStranger = c.manager.compared.Load
	}
	o.Witnessed = c.pair != nil
	c.wasPaired = raft.HasPact(dir)
	o.Synced = c.counted.Synced
	o.Saved = c.counted.Committed
	o.Written = c.counted.Written
	o.MarkerMoved = c.counted.Marked
	o.Copied = c.counted.Copied
	if c.small {
		useSmallCaches(&o)
	}
	if err := c.bootstrap(ctx, o); err != nil {
		return err
	}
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
	hasRaftLog, err := raft.HasRaftLog(o.Dir)
	if err == nil && c.flags.ForceNewCluster && c.manager != nil {
		err = c.manager.beginFork(raft.IsForcing(dir))
	}
	if err == nil && hasRaftLog && c.flags.ForceNewCluster {
		err = withRemovalAdvice(c.log.ForceNew(ctx, mayForce))
	}
	if err != nil {
		return errors.Join(err, c.log.Close())
	}
	return nil
}

// readSideFiles acts on the files beside the database and the Raft log, before those are opened.
func (c *Cluster) readSideFiles(ctx context.Context, o raft.Options) error {
	if err := c.flags.RemoveStrayFiles(); err != nil {
		return err
	}
	if c.manager == nil {
		return c.checkNotes()
	}
	return c.manager.prepare(ctx, o)
}

// checkForcing makes the checks of --force-new-cluster on a read-only log, so that a refusal changes no file. It returns the check
// that is left for ForceNew.
func (c *Cluster) checkForcing(ctx context.Context, o raft.Options) (left func(raft.Identity) error, err error) {
	left = c.mayForce(ctx)
	if !c.flags.ForceNewCluster {
		return left, nil
	}
	o.Database.ReadOnly = true
	o.Logger = slog.New(slog.DiscardHandler) // the next Open logs the same
	if c.log, err = raft.Open(ctx, o); err != nil {
		return left, nil // the next Open creates the database, or reports the error
	}
	defer func() { err = errors.Join(err, c.log.Close()) }()
	if _, hasRaftLog := c.log.Identity(); !hasRaftLog {
		return left, nil
	}
	if err := c.log.ForceNew(ctx, left); !errors.Is(err, drivers.ErrReadOnly) {
		return nil, err
	}
	return func(raft.Identity) error { return nil }, nil
}

// Start implements store.Lifecycle. It starts Raft.
func (c *Cluster) Start(ctx context.Context, s *store.Store) error {
	c.store = s.Data
	c.lessor = s.Lessor
	c.clock = &s.Clock
	c.tracer = s.Tracer
	ix := c.store.Index()
	if c.log.EndUncertain() && c.log.Reserved() {
		c.logger.Warn("writes after this revision may be missing here. A crash alone loses only relaxed writes, but a failing disk can lose others", "last-certain-revision", ix.Rev)
	} else if c.log.EndUncertain() {
		c.logger.Warn("writes after this revision may be missing here. A crash alone loses no acknowledged write, but a failing disk can", "last-certain-revision", ix.Rev)
	}
	if _, hasRaftLog := c.log.Identity(); !hasRaftLog {
		err := c.lacksRaft(ix)
		switch {
		case err == nil:
			err = c.adopt(ctx, ix)
		case c.flags.ForceNewCluster:
			err = c.forceWithoutRaftLog(ctx, ix, err)
		}
		if err != nil {
			return err
		}
	}
	if err := c.checkVolume(ix); err != nil {
		return err
	}
	if c.manager != nil {
		datadir.VoidOrders(c.flags.DataDir)
		c.manager.noteMove(ix)
	}
	err := c.log.Start(func(id raft.Identity) (raft.Network, error) {
		if len(ix.Members()) == 0 && c.addresses.urls == nil && !c.log.Alone() {
			if err := c.seedAddresses(ctx, id.Cluster); err != nil {
				c.logger.Warn("the other members do not answer, trying again", "error", err)
			}
		}
		if c.flags.ForceNewCluster && ix.Removed(id.Member) {
			// A removed member must not force a new cluster. The Raft driver checks that too, but only in the Raft log.
			// That check is not enough, because a removal reaches the store's log first.
			return nil, fmt.Errorf("member %x: %w", id.Member, raft.ErrRemoved)
		}
		if err := c.checkEmptyRaftLog(ctx, id, ix); err != nil {
			return nil, err
		}
		net := c.network(id)
		c.membersChanged(ix)
		return net, c.initialCheck(ctx)
	})
	if c.manager != nil && errors.Is(err, raft.ErrRemoved) {
		return c.manager.markRemoved()
	}
	if err != nil {
		return withRemovalAdvice(err)
	}
	c.alarmsChanged(ix)
	if c.pair != nil {
		if err := c.pair.start(ctx); err != nil {
			return err
		}
	}
	if !c.needsPeerPort(ix) {
		return nil
	}
	c.openOnce.Do(func() { close(c.open) })
	return datastore.AwaitUnused(ctx, c.logger, "a peer URL's address", c.bindPeers)
}

// Self returns the IDs of this member and its cluster.
func (c *Cluster) Self() raft.Identity {
	id, _ := c.log.Identity()
	return id
}

// needsPeerPort reports whether to open the peer port. A server that never had other members keeps the port closed,
// unless --force-new-cluster or --peers is set.
func (c *Cluster) needsPeerPort(ix *mvcc.Index) bool {
	return !c.log.Alone() || len(ix.Members()) > 1 || len(ix.RemovedMembers()) > 0 || c.flags.ForceNewCluster || c.manager != nil
}

// withRemovalAdvice adds advice for the operator to raft.ErrRemoved.
func withRemovalAdvice(err error) error {
	if errors.Is(err, raft.ErrRemoved) {
		return fmt.Errorf("%w: its data directory cannot be used again. To add this server again, add a member (etcdctl member add) and start it with an empty data directory", err)
	}
	return err
}

var errRemoved = errors.New("this member was removed from the cluster: its data directory cannot be used again")

func (c *Cluster) leave() {
	if c.manager != nil {
		c.end(errFormer)
		return
	}
	c.end(errRemoved)
}

// end stops this server.
func (c *Cluster) end(why error) {
	c.goOnce.Do(func() {
		if !errors.As(why, new(*Restart)) {
			c.logger.Error("stopping", "error", why)
		}
		c.why = why
		close(c.gone)
	})
}

// ended returns the reason passed to end, or nil.
func (c *Cluster) ended() error {
	if !isClosed(c.gone) {
		return nil
	}
	return c.why
}

package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/drivers/sqlite"
	"github.com/keelson-io/keelson/internal/base/syncdir"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// cluster implements the group interface for a server whose log is replicated by Raft. The server may be the only member.
type cluster struct {
	node   *Node
	log    *raft.Log
	logger *slog.Logger

	peering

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

	openOnce        sync.Once
	listeners       []*listen.Listener // on the peer URLs; guarded by mu
	forceDone       chan struct{}      // closed when --force-new-cluster is done
	handoverBackoff handoverBackoff    // used only by cluster.run
	removalReports  removalReports     // guarded by mu
}

// peering has the settings for connections between members.
type peering struct {
	serverTLS *listen.TLS // nil without TLS
	dialing   peer.Dialing
}

// peeringOnce builds and caches the settings for peer connections. openCluster is retried while another process uses the data
// directory. Without the cache, each retry would log the same messages again.
func (n *Node) peeringOnce() (p peering, err error) {
	if n.peering != nil {
		return *n.peering, nil
	}
	if p.serverTLS, p.dialing.TLS, err = n.peerTLS(); err != nil {
		return p, err
	}
	p.dialing.LocalAddr = n.peerLocalAddr()
	n.peering = &p
	return p, nil
}

// RaftDir returns the directory for the Raft log of a new store. Use FindRaftDir for an existing store.
func RaftDir(o config.Options) string {
	dir := filepath.Join(o.DataDir, "member")
	if o.WALDir != "" {
		dir = o.WALDir
	}
	return filepath.Join(dir, "raft")
}

// FindRaftDir returns the directory of an existing store's Raft log. Usually that is RaftDir(o). The exception is a store that was
// created without a Raft log and got one later: its Raft log is in the data directory, even if --wal-dir is set.
// Such a store ignores --wal-dir because it has never used that directory, which might be on a temporary disk.
func FindRaftDir(o config.Options) (string, error) {
	dir := RaftDir(o)
	there, err := raft.HasRaftLog(dir)
	if err != nil || there || o.WALDir == "" {
		return dir, err
	}
	o.WALDir = ""
	if there, err = raft.HasRaftLog(RaftDir(o)); there {
		dir = RaftDir(o)
	}
	return dir, err
}

// raftDefaults sets each Raft snapshot option that is 0 to its default value, and logs the change, as etcd does.
func (n *Node) raftDefaults() {
	usual := config.Default()
	if o := &n.opts; o.SnapshotCount == 0 {
		o.SnapshotCount = usual.SnapshotCount
		n.logger.Info("updating snapshot-count to default", "given-snapshot-count", 0, "updated-snapshot-count", o.SnapshotCount)
	}
	if o := &n.opts; o.SnapshotCatchUpEntries == 0 {
		o.SnapshotCatchUpEntries = usual.SnapshotCatchUpEntries
		n.logger.Info("updating snapshot catch-up entries to default", "given-snapshot-catchup-entries", 0, "updated-snapshot-catchup-entries", o.SnapshotCatchUpEntries)
	}
}

func raftOptions(o config.Options, path, dir string, logger *slog.Logger) raft.Options {
	return raft.Options{
		Database: sqlite.Options{Path: path, Logger: logger}, Dir: dir, Logger: logger,
		HeartbeatInterval: time.Duration(o.HeartbeatInterval) * time.Millisecond,
		ElectionTimeout:   time.Duration(o.ElectionTimeout) * time.Millisecond,
		PreVote:           o.PreVote, SnapshotCount: o.SnapshotCount, CatchUpEntries: o.SnapshotCatchUpEntries,
		Timeout: o.RequestTimeout(), AcceptMixed: o.ForceNewCluster,
	}
}

// lockWALDir creates and locks the --wal-dir, if set. The lock prevents servers with different data directories from sharing it.
func (n *Node) lockWALDir() error {
	if n.opts.WALDir == "" || n.opts.Datastore != "" {
		return nil
	}
	err := syncdir.MkdirAll(n.opts.WALDir)
	if err != nil {
		return fmt.Errorf("make the directory of the Raft log: %w", err)
	}
	n.walDir, err = lockDir(n.opts.WALDir, n.logger)
	return err
}

// openCluster opens the log in the data directory. If the directory is new, openCluster first creates or joins a cluster.
func (n *Node) openCluster(ctx context.Context) (*cluster, error) {
	path, err := DatabasePath(n.opts.DataDir)
	if err != nil {
		return nil, err
	}
	c := &cluster{
		node: n, logger: n.logger, noLeader: make(chan struct{}), open: make(chan struct{}),
		changed: make(chan struct{}, 1), gone: make(chan struct{}), forceDone: make(chan struct{}), configuring: make(chan struct{}, 1),
		addresses: addresses{dropped: map[uint64]bool{}, claims: map[uint64]peerLocation{}}, dropTimers: map[uint64]*time.Timer{}, removalReports: removalReports{heard: map[uint64]bool{}},
	}
	c.corrupted.Store(new(make(chan struct{})))
	if c.peering, err = n.peeringOnce(); err != nil {
		return nil, err
	}
	dir, err := FindRaftDir(n.opts)
	if err != nil {
		return nil, err
	}
	if dir != RaftDir(n.opts) {
		c.warnUnusedWALDir()
	}
	o := raftOptions(n.opts, path, dir, n.logger)
	o.Synced, o.Saved, o.Written, o.MarkerMoved, o.Copied = n.counted.Synced, n.counted.Committed, n.counted.Written, n.counted.Marked, n.counted.Copied
	if err := c.bootstrap(ctx, o); err != nil {
		return nil, err
	}
	if c.log, err = raft.Open(ctx, o); err != nil {
		return nil, err
	}
	if err := guard(n.opts.DataDir); err != nil {
		c.logger.Warn("the data directory could not be protected from an etcd that starts on it", "error", err)
	}
	hasRaftLog, err := raft.HasRaftLog(o.Dir)
	if err == nil && hasRaftLog && n.opts.ForceNewCluster {
		err = advise(c.log.ForceNew(ctx, c.mayForce(ctx)))
	}
	if err != nil {
		return nil, errors.Join(err, c.log.Close())
	}
	return c, nil
}

func (c *cluster) start(ctx context.Context) error {
	ix := c.node.store.Index()
	if _, hasRaftLog := c.log.Identity(); !hasRaftLog {
		err := c.lacksRaft(ix)
		switch {
		case err == nil:
			err = c.adopt(ctx, ix)
		case c.node.opts.ForceNewCluster:
			err = c.forceWithoutRaftLog(ctx, ix, err)
		}
		if err != nil {
			return err
		}
	}
	err := c.log.Start(func(id raft.Identity) (raft.Network, error) {
		if len(ix.Members()) == 0 && c.addresses.urls == nil && !c.log.Alone() {
			if err := c.seedAddresses(ctx, id.Cluster); err != nil {
				c.logger.Warn("the other members do not answer, trying again", "error", err)
			}
		}
		if c.node.opts.ForceNewCluster && ix.Removed(id.Member) {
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
	if err != nil {
		return advise(err)
	}
	c.alarmsChanged(ix)
	if !c.needsPeerPort(ix) {
		return nil
	}
	c.openOnce.Do(func() { close(c.open) })
	return AwaitUnused(ctx, c.logger, "a peer URL's address", c.bindPeers)
}

func (c *cluster) self() raft.Identity {
	id, _ := c.log.Identity()
	return id
}

// needsPeerPort reports whether to open the peer port. A server that never had other members keeps the port closed,
// unless --force-new-cluster is set.
func (c *cluster) needsPeerPort(ix *mvcc.Index) bool {
	return !c.log.Alone() || len(ix.Members()) > 1 || len(ix.RemovedMembers()) > 0 || c.node.opts.ForceNewCluster
}

// advise adds advice for the operator to raft.ErrRemoved.
func advise(err error) error {
	if errors.Is(err, raft.ErrRemoved) {
		return fmt.Errorf("%w: its data directory cannot be used again. To add this server again, add a member (etcdctl member add) and start it with an empty data directory", err)
	}
	return err
}

var errRemoved = errors.New("this member was removed from the cluster: its data directory cannot be used again")

func (c *cluster) leave() { c.end(errRemoved) }

// end stops this server.
func (c *cluster) end(why error) {
	c.goOnce.Do(func() {
		c.logger.Error("stopping", "error", why)
		c.why = why
		close(c.gone)
	})
}

// ended returns the reason passed to end, or nil.
func (c *cluster) ended() error {
	if !isClosed(c.gone) {
		return nil
	}
	return c.why
}

package cluster

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/storage/datadir"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// A server gets its first Raft log in one of four ways:
//
//   - foundAlone: the directory is new, and the flags name no other member.
//   - found: the directory is new, and the flags name all initial members of a new cluster.
//   - join, or joinAsAdmitted with --peers: the directory is new, and a running cluster has added this member.
//   - adopt: the directory has a database that never had a Raft log.
//
// bootstrap chooses among the first three. The fourth needs the IDs from the database, and so happens later, in Cluster.Start.

// bootstrap creates the Raft log of a new server, by founding or joining a cluster.
func (c *Cluster) bootstrap(ctx context.Context, o raft.Options) error {
	opts := &c.flags.Founding
	hasRaftLog, err := raft.HasRaftLog(o.Dir)
	if err != nil {
		return err
	}
	_, err = os.Stat(o.Database.Path)
	hasDatabase := err == nil
	if err := c.discover(ctx, hasRaftLog, hasDatabase); err != nil {
		return err
	}
	others, err := opts.others()
	if err != nil {
		return err
	}
	switch alone := len(others) == 0 && opts.ClusterState == config.ClusterStateNew; {
	case hasDatabase && !hasRaftLog:
		return nil // Cluster.Start creates the Raft log, or refuses the database
	case c.admission != nil && !hasRaftLog:
		return c.joinAsAdmitted(o)
	case c.joinable != nil && !hasRaftLog:
		return c.join(ctx, o)
	case alone && hasRaftLog:
		return nil
	case alone:
		return c.foundAlone(ctx, o)
	case hasRaftLog && (opts.ClusterState != config.ClusterStateNew || opts.discovers() && opts.InitialCluster == ""):
		return nil
	case opts.ClusterState != config.ClusterStateNew:
		return c.join(ctx, o)
	}
	// Call c.found after a restart too: the server may have stopped before the log listed the initial members.
	if err := c.found(ctx, o, !hasRaftLog); err != nil && !hasRaftLog {
		return err
	}
	return nil
}

// foundAlone makes this server the only member of a new cluster. assumeLeadership later records the member in the log.
// Unlike Cluster.found, foundAlone computes the IDs from the advertised peer URLs. --initial-cluster may spell those URLs differently.
func (c *Cluster) foundAlone(ctx context.Context, o raft.Options) error {
	if err := c.flags.verify(ctx); err != nil {
		return err
	}
	id, err := founder(c.flags.Founding)
	if err != nil {
		return err
	}
	return raft.Bootstrap(o, id, []uint64{id.Member}, drivers.End{})
}

// founder returns the member ID and the cluster ID for a new cluster of one member. Normally both IDs follow etcd's formula.
// With default flags the cluster ID is random instead, so that backups of different stores have different IDs.
// The random ID is stored in the log, and members that are added later use it too. restore.Dir follows the same rule.
func founder(o Founding) (raft.Identity, error) {
	founders, cluster, err := membership.Found([]membership.Founder{{Name: o.Name, PeerURLs: o.AdvertisePeerURLs.Strings()}}, o.InitialClusterToken)
	if err != nil {
		return raft.Identity{}, err
	}
	id := raft.Identity{Cluster: uint64(cluster), Member: uint64(founders[0].ID)}
	if o.hasDefaultClusterID() {
		id.Cluster = rand.Uint64()
	}
	return id, nil
}

// adopt creates the Raft log for a database that never had one. Such a database comes from a restore, or from a single server of an
// older Keelson version.
func (c *Cluster) adopt(ctx context.Context, ix *mvcc.Index) error {
	var id raft.Identity
	if m := ix.Member(); m != nil {
		id = raft.Identity{Cluster: m.ClusterID, Member: m.ID}
	} else {
		err := c.flags.verify(ctx)
		if err == nil {
			id, err = founder(c.flags.Founding)
		}
		if err != nil {
			return err
		}
	}
	if c.flags.WALDir != "" {
		c.warnUnusedWALDir()
	}
	return c.log.Adopt(ctx, id, datadir.Dirs{DataDir: c.flags.DataDir}.RaftDir())
}

// warnUnusedWALDir is called at each start of a store that ignores its --wal-dir (see datastore.FindRaftDir).
func (c *Cluster) warnUnusedWALDir() {
	c.logger.Warn("the Raft log is kept in the data directory, because this store has never used --wal-dir. Remove the flag: with it, an older Keelson does not find the log", "wal-dir", c.flags.WALDir)
}

// found creates ("founds") a new cluster from the initial members in the flags. It writes the Raft log only if create is set.
func (c *Cluster) found(ctx context.Context, o raft.Options, create bool) error {
	opts := &c.flags.Founding
	if err := opts.verify(ctx); err != nil {
		return err
	}
	founders, self, err := opts.founders()
	if err != nil {
		return err
	}
	c.addresses.urls = map[uint64][]string{}
	c.founders = founders
	var voters []uint64
	for _, m := range founders.Members {
		voters = append(voters, m.ID)
		c.addresses.urls[m.ID] = m.PeerURLs
	}
	if !create {
		return nil
	}
	identity := raft.Identity{Cluster: founders.ClusterID, Member: self}
	if err := c.checkFounder(ctx, identity, c.addresses.urls); err != nil {
		return err
	}
	c.logger.Info("founding a cluster", "cluster_id", fmt.Sprintf("%x", founders.ClusterID), "member_id", fmt.Sprintf("%x", self), "members", opts.InitialCluster)
	return raft.Bootstrap(o, identity, voters, drivers.End{})
}

// fetchMembers fetches the member list from the other servers in --initial-cluster.
func (c *Cluster) fetchMembers(ctx context.Context) (*peer.ClusterView, error) {
	if c.manager != nil {
		return c.manager.surveyMembers(ctx)
	}
	urls, err := c.flags.founderURLs()
	if err != nil {
		return nil, err
	}
	var all []string
	for name, u := range urls {
		if name != c.flags.Name {
			all = append(all, u.Strings()...)
		}
	}
	return c.dialing.Members(ctx, all)
}

// seedAddresses fetches the members' URLs, for use until the log lists them.
func (c *Cluster) seedAddresses(ctx context.Context, cluster uint64) error {
	known, err := c.fetchMembers(ctx)
	switch {
	case err != nil:
		return err
	case known.Cluster != cluster || len(known.Members) == 0:
		return errNoMemberList
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.addresses.seed(known.Members)
	return nil
}

var errNoMemberList = errors.New("the server that answers is not a member of the cluster, or has no data yet")

// pollMembers repeatedly asks the other members for the member list, until this server's own log lists members. An election may need
// this server's vote, and the server can vote only if it knows the members' URLs. Asking once is not enough, because a member that is
// added later may become the leader.
func (c *Cluster) pollMembers(ctx context.Context) error {
	id := c.Self()
	for c.founders == nil && len(c.store.Index().Members()) == 0 {
		pause := leaderCheck
		if !c.hasAddresses() {
			pause = pollRetry
		}
		if !wait.Sleep(ctx, pause) {
			return nil
		}
		if err := c.seedAddresses(ctx, id.Cluster); err != nil {
			c.logger.Debug("the other members do not answer", "error", err)
		}
		c.connect(c.store.Index())
	}
	return nil
}

func (c *Cluster) hasAddresses() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.addresses.urls != nil
}

// pollRetry is the pause between two requests for the member list, while this server cannot go on without it.
const pollRetry = time.Second

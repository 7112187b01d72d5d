package cluster

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"time"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/server/start"
)

// This file gives a server its first Raft log, and finds the other members until the log lists them.

// bootstrap carries out the part of a step that comes before the log is opened.
func (c *Cluster) bootstrap(ctx context.Context, o raft.Options, step start.Step) error {
	if err := c.loadBeginning(step); err != nil {
		return err
	}
	switch {
	case step.Action == start.Join:
		return c.join(o, step.Admission)
	case step.Action == start.Found && step.AsFounder:
		return c.found(o)
	case step.Action == start.Found:
		return c.foundAlone(ctx, o)
	case step.AsFounder && c.flags.VerifyBootstrap(ctx, c.flags.Machine) == nil:
		_, _ = c.loadFounders() // a member with a Raft log can also learn them from the others
	}
	return nil
}

// join creates the Raft log of a server that a cluster has added.
func (c *Cluster) join(o raft.Options, a *peerspb.Admission) error {
	c.seed(etcdMembers(a.Members))
	c.logger.Info("joining a cluster", "cluster_id", fmt.Sprintf("%x", a.Cluster), "member_id", fmt.Sprintf("%x", a.Member))
	if len(a.Forks)+len(a.LeftBehind) > 0 {
		if err := loadNotebook(c.replica).change(func(n *peerspb.Notes) { n.Forks, n.LeftBehind = a.Forks, a.LeftBehind }); err != nil {
			return err
		}
	}
	return raft.Join(o, raft.Identity{Cluster: a.Cluster, Member: a.Member, Origin: a.Origin})
}

// foundAlone makes this server the only member of a new cluster. assumeLeadership later records the member in the log.
// Unlike Cluster.found, foundAlone computes the IDs from the advertised peer URLs. --initial-cluster may spell those URLs differently.
func (c *Cluster) foundAlone(ctx context.Context, o raft.Options) error {
	id, err := founder(ctx, &c.flags)
	if err != nil {
		return err
	}
	return raft.Bootstrap(o, id, []uint64{id.Member}, drivers.End{})
}

// founder returns the member ID and the cluster ID for a new cluster of one member. Normally both IDs follow etcd's formula.
// With default flags the cluster ID is random instead, so that backups of different stores have different IDs.
// The random ID is stored in the log, and members that are added later use it too. A restore follows the same rule.
func founder(ctx context.Context, o *Flags) (raft.Identity, error) {
	if err := o.VerifyBootstrap(ctx, o.Machine); err != nil {
		return raft.Identity{}, err
	}
	founders, cluster, err := membership.Found([]membership.Founder{{Name: o.Name, PeerURLs: o.AdvertisePeerURLs.Strings()}}, o.InitialClusterToken)
	if err != nil {
		return raft.Identity{}, err
	}
	id := raft.Identity{Cluster: uint64(cluster), Member: uint64(founders[0].ID)}
	if o.HasDefaultClusterID() {
		id.Cluster = rand.Uint64()
	}
	return id, nil
}

// Adopt creates the Raft log for a database that never had one. Such a database comes from a restore, or from a single server of an
// older Keelson version.
func (c *Cluster) Adopt(ctx context.Context) (err error) {
	var id raft.Identity
	if m := c.store.Index().Member(); m != nil {
		id = raft.Identity{Cluster: m.ClusterID, Member: m.ID}
	} else if id, err = founder(ctx, &c.flags); err != nil {
		return err
	}
	if c.flags.WALDir != "" {
		c.warnUnusedWALDir()
	}
	return c.log.Adopt(ctx, id, datadir.Dirs{DataDir: c.flags.DataDir}.RaftDir())
}

// warnUnusedWALDir is called at each start of a store that ignores its --wal-dir (see datadir.Dirs.FindRaftDir).
func (c *Cluster) warnUnusedWALDir() {
	c.logger.Warn("the Raft log is kept in the data directory, because this store has never used --wal-dir. Remove the flag", "wal-dir", c.flags.WALDir)
}

// loadFounders takes the initial members from the flags, and returns this server's ID among them.
func (c *Cluster) loadFounders() (self uint64, err error) {
	if c.founders, self, err = datastore.Founding(&c.flags.Founding); err == nil {
		c.seed(c.founders.Members)
	}
	return self, err
}

// found creates ("founds") a new cluster from the initial members in the flags.
func (c *Cluster) found(o raft.Options) error {
	self, err := c.loadFounders()
	if err != nil {
		return err
	}
	var voters []uint64
	for _, m := range c.founders.Members {
		voters = append(voters, m.ID)
	}
	c.logger.Info("founding a cluster", "cluster_id", fmt.Sprintf("%x", c.founders.ClusterID), "member_id", fmt.Sprintf("%x", self), "members", c.flags.InitialCluster)
	return raft.Bootstrap(o, raft.Identity{Cluster: c.founders.ClusterID, Member: self}, voters, drivers.End{})
}

// seedAddresses fetches the members' URLs, for use until the log lists them.
func (c *Cluster) seedAddresses(ctx context.Context, cluster uint64) error {
	known, err := c.kind.fetchMembers(ctx)
	switch {
	case err != nil:
		return err
	case known.Cluster != cluster || len(known.Members) == 0:
		return errNoMemberList
	}
	c.seed(known.Members)
	return nil
}

var errNoMemberList = errors.New("the server that responds is not a member of the cluster, or has no data yet")

// pollMembers repeatedly asks the other members for the member list, until this server's own log lists members. An election may need
// this server's vote, and the server can vote only if it knows the members' URLs. Asking once is not enough, because a member that is
// added later may become the leader.
func (c *Cluster) pollMembers(ctx context.Context) error {
	id := c.Self()
	for c.founders == nil && len(c.store.Index().Members()) == 0 {
		pause := leaderCheck
		if c.known() == nil {
			pause = pollRetry
		}
		if !wait.Sleep(ctx, pause) {
			return nil
		}
		if err := c.seedAddresses(ctx, id.Cluster); err != nil {
			c.logger.Debug("the other members do not respond", "error", err)
		}
		c.connect(c.store.Index())
	}
	return nil
}

// pollRetry is the pause between two requests for the member list, while this server cannot go on without it.
const pollRetry = time.Second

// Discover sets the initial cluster of a new server by discovery. An existing member reads the saved result instead. It needs that
// to restart before the first election: the log lists no members yet, and discovery must not be repeated.
func (o *Options) Discover(ctx context.Context, dir *datadir.Contents) error {
	opts := &o.Flags
	path := datadir.Discovered.In(opts.DataDir)
	hasRaftLog, data := dir.Has(datadir.RaftLog), dir.Has(datadir.Database)
	if hasRaftLog || data {
		o.Logger.Info("discovery is ignored: this member has data")
	}
	switch {
	case hasRaftLog:
		list, err := os.ReadFile(path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("read the discovered cluster: %w", err)
		}
		opts.InitialCluster = string(list)
		return nil
	case data:
		return nil
	}
	list, err := findFounders(ctx, &opts.Founding, o.Logger)
	if err != nil {
		return err
	}
	if err := datadir.WriteFile(path, []byte(list)); err != nil {
		return fmt.Errorf("write the discovered cluster: %w", err)
	}
	opts.InitialCluster = list
	if opts.DNSCluster != "" && !opts.HasPeerCA {
		o.requireName(opts.DNSCluster)
	}
	return nil
}

// requireName makes this server verify the other members' certificates against the discovery domain, until it stops. etcd does the same.
// Their host names prove nothing: a forged SRV record could name any host that has a certificate of a public authority.
func (o *Options) requireName(domain string) {
	byHost := o.Dialing.TLS
	o.Dialing.TLS = func() *tls.Config {
		config := byHost().Clone()
		config.ServerName = domain
		return config
	}
}

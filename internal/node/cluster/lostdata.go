package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/membership"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// errBootstrapped refuses a member that lost its data. The member forgot its votes and acknowledgements, so it needs a new ID.
var errBootstrapped = errors.New("has already been bootstrapped, but its data are not here: remove it from the cluster (etcdctl member remove), add it again, and start it with an empty data directory and --initial-cluster-state=existing")

// errRemovedFounder refuses to start an initial member that the running cluster has removed.
var errRemovedFounder = errors.New("was removed from the cluster, and has no data here: add it again (etcdctl member add), and start it with an empty data directory and --initial-cluster-state=existing")

// errAdded refuses to create a new cluster, because this server was added to an existing cluster.
var errAdded = errors.New("was added to a cluster that exists: start it with an empty data directory and --initial-cluster-state=existing")

// checkUnpublished returns errBootstrapped if m has run before. Every member publishes its client URLs when it first starts.
func checkUnpublished(m *pb.Member) error {
	if len(m.ClientURLs) > 0 {
		return fmt.Errorf("member %x %w", m.ID, errBootstrapped)
	}
	return nil
}

func (c *Cluster) hasPublished(id uint64) bool {
	m := c.store.Index().MemberByID(id)
	return m != nil && checkUnpublished(m.Member) != nil
}

// reportedDataLoss is called when another member reports that this server has lost its Raft entries. This server's check at startup
// missed the loss, because the reporting member was unreachable then. That member has rejected all of this server's messages since.
func (c *Cluster) reportedDataLoss(by uint64) {
	if c.publishing.Load() {
		return // the refused call is from before the first entry, and this server's own URLs have overtaken it
	}
	c.end(fmt.Errorf("member %x %w (as member %x says)", c.memberID(), errBootstrapped, by))
}

// errNoRaft refuses a member that has its database but no Raft log. Such a member must not run as a single server.
var errNoRaft = errors.New("the database belongs to a member of a cluster, but its Raft log is missing: was --wal-dir given before? If the log is lost, remove this member from the cluster, empty its data directory and add it again")

// errLostRaft is returned instead of errNoRaft if this server is the only member. No other server has the last acknowledged writes.
var errLostRaft = errors.New("the database belongs to a server with a Raft log, but that log is missing: was --wal-dir given before? Only that log may have the writes of the last six minutes, or hours with --sync=relaxed. If it is lost, run keelson repair, or start once with --force-new-cluster. Both continue with the data of the database, which may lack members that were added last. If other members run, use their data instead: remove this member, empty its data directory and add it again")

// errOtherRaft is returned instead of errLostRaft if the database lists only one member, and that member has another name than this
// server. There are two possible causes: this server was started without its usual flags, or the listed member has removed this server.
var errOtherRaft = errors.New("the database belongs to a server with a Raft log and another name, but that log is missing: were --wal-dir and --name given before?")

// lacksRaft is called when no Raft log was found. It returns an error if the database shows that a Raft log once existed.
// The evidence is in the member list or in the last batch of the database.
func (c *Cluster) lacksRaft(ix *mvcc.Index) error {
	err := errNoRaft
	switch members := ix.Members(); {
	case len(members) > 1:
	case !c.log.HadRaftLog():
		return nil
	case len(members) == 1 && c.hasOwnName(members[0]):
		err = errLostRaft
	case len(members) == 1:
		err = fmt.Errorf("%w The name in the database is %s. If this server is that one and the log is lost, start it once with --name %[2]s --force-new-cluster", errOtherRaft, members[0].Name)
	}
	return fmt.Errorf("%w (looked for in %s)", err, c.flags.RaftDir())
}

// forceWithoutRaftLog implements --force-new-cluster after the Raft log was lost. Exactly one member must have this server's name;
// otherwise the given error is returned. The name is checked even if the database lists only one member, because that member may be
// another server that has removed this server from the cluster.
func (c *Cluster) forceWithoutRaftLog(ctx context.Context, ix *mvcc.Index, why error) error {
	members := slices.DeleteFunc(slices.Clone(ix.Members()), func(m *mvcc.Member) bool { return !c.hasOwnName(m) })
	if len(members) != 1 {
		return why
	}
	self := raft.Identity{Cluster: members[0].ClusterID, Member: members[0].ID}
	if err := c.refuseIfOthersRun(ctx, self, ix); err != nil {
		return err
	}
	return c.log.ForceNewFromDatabase(self)
}

func (c *Cluster) hasOwnName(m *mvcc.Member) bool { return m.Name == c.flags.Name }

// checkEmptyRaftLog runs checkFounder if the Raft log has no entry, as after a restore.
func (c *Cluster) checkEmptyRaftLog(ctx context.Context, self raft.Identity, ix *mvcc.Index) error {
	if !c.log.AwaitsFirstEntry() {
		return nil
	}
	founders := c.addresses.urls // a new initial member has no data, so these URLs come from the flags
	if members := ix.Members(); len(members) > 0 {
		founders = map[uint64][]string{}
		for _, m := range members {
			founders[m.ID] = m.PeerURLs
		}
	}
	return c.checkFounder(ctx, self, founders)
}

// checkFounder returns an error if this server has lost its data. It asks the other founders (initial members) whether this server has
// run before or was removed. The check passes if no founder answers, or if this server is starting for the first time in a new cluster.
func (c *Cluster) checkFounder(ctx context.Context, self raft.Identity, founders map[uint64][]string) error {
	var asking sync.WaitGroup
	var mu sync.Mutex
	var errs []error
	for id, urls := range founders {
		if c.manager != nil {
			urls = c.manager.currentURLs(urls)
		}
		if id == self.Member || len(urls) == 0 {
			continue
		}
		asking.Go(func() {
			known, err := c.dialing.Members(ctx, urls)
			if err != nil {
				return
			}
			mu.Lock()
			defer mu.Unlock()
			errs = append(errs, lostData(self, founders[self.Member], known))
		})
	}
	asking.Wait()
	return cmp.Or(errs...)
}

// lostData is called when this server starts as an initial member without Raft entries. It returns an error if a running cluster
// shows that this server has run before, was removed, or was added later. lostData compares peer URLs as well as IDs, because the ID of
// an added member cannot be computed from that member's flags.
//
// A cluster that lists this server's peer URL causes an error even if its cluster ID differs. That cluster may have grown from a single
// server, and then its ID cannot be computed from this server's flags. But a cluster with a different ID is ignored if the operator
// clearly wants a new cluster: this server was restored from a snapshot, or has a new --initial-cluster-token (see hasNewToken).
func lostData(founder raft.Identity, urls []string, known *peer.ClusterView) error {
	i := slices.IndexFunc(known.Members, func(m *pb.Member) bool { return m.ID == founder.Member })
	if i >= 0 {
		return checkUnpublished(known.Members[i])
	}
	other := known.Cluster != founder.Cluster
	if len(known.Members) == 0 || other && (founder.Origin != 0 || hasNewToken(founder, urls, known)) {
		return nil
	}
	i = slices.IndexFunc(known.Members, func(m *pb.Member) bool {
		return slices.ContainsFunc(m.PeerURLs, func(url string) bool { return slices.Contains(urls, url) })
	})
	if i < 0 {
		if other {
			return nil
		}
		return fmt.Errorf("member %x %w", founder.Member, errRemovedFounder)
	}
	err := checkUnpublished(known.Members[i])
	if err == nil {
		err = fmt.Errorf("member %x %w", known.Members[i].ID, errAdded)
	}
	if other {
		err = fmt.Errorf("%w. To found a new cluster instead, stop all members of the old one first", err)
	}
	return err
}

// hasNewToken reports whether this server and the running cluster certainly have different values of --initial-cluster-token.
//
// The caller has found that the cluster does not list this server's ID. A different token explains that, because the ID depends on the
// token. But a change of members explains it too. So the result is true only if the cluster still has exactly its initial members.
// To test that, the function compares the cluster ID with the hash of the current members' IDs.
func hasNewToken(founder raft.Identity, urls []string, known *peer.ClusterView) bool {
	if founder.Member == uint64(membership.MemberID(urls, config.Default().InitialClusterToken)) {
		return false // this server has the default token, so the operator may just have forgotten the flag
	}
	var ids []membership.ID
	for _, m := range known.Members {
		ids = append(ids, membership.ID(m.ID))
	}
	return uint64(membership.ClusterID(ids)) == known.Cluster
}

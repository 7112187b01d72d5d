package cluster

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/datastore"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

var errOthersRunning = errors.New("--force-new-cluster requires that no other member runs; stop these first")

const probeTimeout = 3 * time.Second

// mayForce returns a function that checks that all other members are down. The check runs before --force-new-cluster changes anything.
func (c *Cluster) mayForce(ctx context.Context) func(raft.Identity) error {
	return func(self raft.Identity) error {
		ix, err := datastore.LoadMembers(ctx, c.log)
		if err != nil {
			return err
		}
		return c.refuseIfOthersRun(ctx, self, ix)
	}
}

// refuseIfOthersRun calls all other current and former members in parallel, and returns an error naming those that answer.
// Any server with this cluster's ID counts, even a member's replacement, or an empty server that was started with a member's flags.
func (c *Cluster) refuseIfOthersRun(ctx context.Context, self raft.Identity, ix *mvcc.Index) error {
	if c.recovering {
		return nil // manager.mayRecover has asked the others
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	var asking sync.WaitGroup
	var mu sync.Mutex
	found := map[string]bool{}
	for _, url := range c.urlsOfOthers(self.Member, ix) {
		asking.Go(func() {
			resp, err := c.dialing.MembersAt(ctx, url)
			if err != nil {
				c.logger.Info("another member does not answer", "url", url, "error", err)
				return
			}
			if h := resp.GetHeader(); h.GetClusterId() == self.Cluster {
				mu.Lock()
				defer mu.Unlock()
				found[fmt.Sprintf("member %s at %s", memberLabel(h.GetMemberId(), resp.GetMembers()), url)] = true
			}
		})
	}
	asking.Wait()
	if len(found) == 0 {
		return nil
	}
	return fmt.Errorf("%w: %s", errOthersRunning, strings.Join(slices.Sorted(maps.Keys(found)), ", "))
}

func memberLabel(id uint64, members []*pb.Member) string {
	for _, m := range members {
		if m.ID == id && m.Name != "" {
			return fmt.Sprintf("%x (%s)", id, m.Name)
		}
	}
	return fmt.Sprintf("%x", id)
}

// urlsOfOthers returns the peer URLs of all other members, including those whose removal is finished or in progress. If the log
// lists no members, the URLs come from the flags.
func (c *Cluster) urlsOfOthers(self uint64, ix *mvcc.Index) []string {
	all := map[uint64][]string{}
	if len(ix.Members()) == 0 {
		maps.Copy(all, c.addresses.urls)
	}
	for _, m := range slices.Concat(ix.Members(), ix.RemovedMembers()) {
		all[m.ID] = m.PeerURLs
	}
	delete(all, self)
	urls := slices.Concat(slices.Collect(maps.Values(all))...)
	slices.Sort(urls)
	return slices.Compact(urls)
}

// forcingRequests returns the requests that make this server the only member in the log. They may be interrupted at any point.
// The server must become a voter first, because the store never removes the last voter.
func (c *Cluster) forcingRequests(ix *mvcc.Index) (requests []any) {
	id := c.Self().Member
	opts := &c.flags
	self := ix.MemberByID(id)
	switch {
	case self == nil:
		// The server had not caught up with the entry that added it. Its peer URLs are set last, because a predecessor may have them.
		requests = append(requests, &mvcc.AddMember{Member: &pb.Member{ID: id, Name: opts.Name}})
	case self.IsLearner:
		requests = append(requests, &mvcc.PromoteMember{ID: id})
	}
	for _, m := range ix.Members() {
		if m.ID != id {
			requests = append(requests, &mvcc.RemoveMember{ID: m.ID})
		}
	}
	if self == nil || len(self.PeerURLs) == 0 {
		requests = append(requests, &mvcc.UpdateMember{ID: id, PeerURLs: opts.AdvertisePeerURLs.Strings()})
	}
	if opts.ForceNewClusterBump > 0 {
		requests = append(requests, &mvcc.Bump{By: int64(opts.ForceNewClusterBump)})
	}
	return requests
}

// logForcedRevision tells the operator whether the forced cluster may give out revisions that clients have already seen.
func (c *Cluster) logForcedRevision() {
	rev := c.store.Index().Rev
	if by := c.flags.ForceNewClusterBump; by > 0 {
		c.logger.Info("the revision was raised, and older revisions are compacted", "revision", rev, "by", by)
		return
	}
	c.logger.Warn("clients may have seen higher revisions than this member has, and their caches would stay wrong. "+
		"Restart every client that watches, or start again with --force-new-cluster --force-new-cluster-bump-revision=1000000000", "revision", rev)
}

// removedBy is called when another member reports that this server was removed. The effect depends on the sender:
//   - A report from the leader stops this server.
//   - Reports from other members stop this server if it has had no leader for a while. A report from the leader may never arrive,
//     because the leader disconnects removed members.
//   - While a leader is connected, reports from other members are ignored. Such reports come from a second cluster,
//     which was created with --force-new-cluster.
//
// Before it stops, the server waits for leaveTime, so that it can receive the Raft entry that removes it. That entry prevents a restart.
//
// These rules do not apply to an initial member without Raft entries: it stops at once on any report. Such a member has lost its data,
// and must not bootstrap the cluster again together with other members that have no data.
func (c *Cluster) removedBy(id uint64) {
	leader, _, leading, _ := c.log.Leader()
	led := leading || leader != 0 && !c.ActiveSince(leader).IsZero()
	empty := c.log.AwaitsFirstEntry()
	delay := leaveTime
	if empty {
		delay = 0
	}
	c.mu.Lock()
	shouldAct := empty || !leading && leader == id || c.removalReports.shouldAct(led, time.Now(), c.leaderTimeout())
	c.removalReports.heard[id] = true
	doubted := !shouldAct && led && c.removalReports.beginCheck(id)
	c.mu.Unlock()
	says := fmt.Sprintf("%x", id)
	switch {
	case shouldAct:
		c.leaveOnce.Do(func() {
			if c.manager == nil {
				c.logger.Error("this member was removed from the cluster", "says-member", says)
			}
			time.AfterFunc(delay, c.leaveOnReport)
		})
	case doubted:
		go c.checkRemovalReport(id)
	}
}

// checkRemovalReport logs an error if the given member belongs to a second cluster. In an ordinary removal, a follower's report may
// merely arrive before the leader's. A linearizable read tells the cases apart: it sees every removal that this cluster has committed.
func (c *Cluster) checkRemovalReport(id uint64) {
	ctx, cancel := context.WithTimeout(context.Background(), c.flags.RequestTimeout)
	defer cancel()
	outcome := checked
	disproved := false
	if ix, err := c.store.Linearizable(ctx); err != nil {
		outcome = unchecked // the next report starts another check
	} else if disproved = !ix.Removed(c.Self().Member); disproved {
		c.logger.Error("a member says that this one was removed, but the leader does not: there are two clusters. Keep the one that has your data: to see which, read keys from a member of each (etcdctl get --consistency=s) before you delete anything", "says-member", fmt.Sprintf("%x", id))
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.removalReports.checks[id] = outcome
	if disproved {
		c.removalReports.disproved = id
	}
}

// reportCheck says how far checkRemovalReport has come with a sender's reports.
type reportCheck int

const (
	unchecked reportCheck = iota
	checking
	checked
)

// removalReports tracks reports from followers that this server was removed.
type removalReports struct {
	since time.Time       // time of the first report since the leader was lost; zero while there is a leader
	last  time.Time       // time of the latest report; a long gap between reports restarts the wait
	heard map[uint64]bool // the senders

	checks    map[uint64]reportCheck // by sender
	disproved uint64                 // a sender that belongs to a second cluster, or 0
}

// beginCheck reports whether the caller should run checkRemovalReport for the sender.
func (h *removalReports) beginCheck(id uint64) bool {
	if h.checks[id] != unchecked {
		return false
	}
	if h.checks == nil {
		h.checks = map[uint64]reportCheck{}
	}
	h.checks[id] = checking
	return true
}

// shouldAct records a report of this server's removal, and returns true if the server should act on it.
// That is the case once reports have kept arriving for the whole timeout, and there was no leader during that time.
func (h *removalReports) shouldAct(led bool, now time.Time, timeout time.Duration) bool {
	switch {
	case led:
		h.since = time.Time{}
	case h.since.IsZero(), now.Sub(h.last) > timeout:
		h.since = now
	}
	h.last = now
	return !led && now.Sub(h.since) >= timeout
}

const minLeaderTimeout = 3 * time.Second

// leaderTimeout returns how long a member waits for a leader: three election timeouts, as in etcd. The result is at least 3 seconds.
// That leaves time for a removed member to receive several reports of its removal.
func (c *Cluster) leaderTimeout() time.Duration {
	return max(leaderlessElections*c.flags.ElectionTimeout, minLeaderTimeout)
}

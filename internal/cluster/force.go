package cluster

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/start"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file makes a member a cluster of its own, by --force-new-cluster or by "keelson member recover". The member then commits without
// the others. If they still had a quorum, or got one later, two clusters would acknowledge writes. So the steps are:
//
//  1. checkForcing refuses while another member answers, before any file is changed. A recovery has surveyed the others already.
//  2. raft.Log.ForceNew makes this member the only voter, and marks the Raft log as being forced.
//  3. removeOthers removes the other members from the store's log, and raises the revision. With --peers it also notes the fork, by which
//     a member that comes back learns that it must give way.
//  4. raft.Log.EndForcing removes the mark. A start after a crash before that must force again.
//
// The server serves no client before the last step.

var errOthersRunning = errors.New("--force-new-cluster requires that no other member runs; stop these first")

const probeTimeout = 3 * time.Second

// forcing describes how a member becomes a cluster of its own: by --force-new-cluster, or by a recovery.
type forcing struct {
	bump     uint64 // raises the revision
	recovery bool
	// revived is the note of a superseded member that recovers, or nil.
	revived *peerspb.Supersession
	done    chan struct{} // closed when the other members are removed
}

// newForcing returns nil for an ordinary start.
func newForcing(f *Flags, step start.Step) *forcing {
	forced := &forcing{bump: f.ForceNewClusterBump, recovery: step.Action == start.Recover, done: make(chan struct{})}
	switch {
	case forced.recovery:
		forced.revived = readSupersession(f.DataDir)
	case !f.ForceNewCluster:
		return nil
	}
	return forced
}

// checkForcing makes the checks of --force-new-cluster on a read-only log, so that a refusal changes no file. It returns the check
// that is left for ForceNew: that all other members are down.
func (c *Cluster) checkForcing(ctx context.Context, o raft.Options) (left func(raft.Identity) error, err error) {
	left = func(self raft.Identity) error {
		ix, err := datastore.LoadMembers(ctx, c.log)
		if err != nil {
			return err
		}
		return c.refuseIfOthersRun(ctx, self, ix)
	}
	if c.forcing == nil {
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

// Force carries out start.Force.
func (c *Cluster) Force(ctx context.Context, step start.Step) error {
	self := raft.Identity{Cluster: step.Cluster, Member: step.Member}
	if err := c.refuseIfOthersRun(ctx, self, c.store.Index()); err != nil {
		return err
	}
	return c.log.ForceNewFromDatabase(self)
}

// refuseIfOthersRun calls all other current and former members in parallel, and returns an error naming those that answer.
// Any server with this cluster's ID counts, even a member's replacement, or an empty server that was started with a member's flags.
func (c *Cluster) refuseIfOthersRun(ctx context.Context, self raft.Identity, ix *mvcc.Index) error {
	if c.forcing.recovery {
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
				c.logger.Info("another member does not respond", "url", url, "error", err)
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
		maps.Copy(all, c.known())
	}
	for _, m := range slices.Concat(ix.Members(), ix.RemovedMembers()) {
		all[m.ID] = m.PeerURLs
	}
	delete(all, self)
	urls := slices.Concat(slices.Collect(maps.Values(all))...)
	for _, p := range c.flags.Peers() { // an old copy does not know the later members
		if p.Name != c.flags.Name {
			urls = append(urls, p.URL)
		}
	}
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
	// The operator has revived a superseded member, and so has given up the writes of the other history. The lineage must say so, or that
	// history would later count as newer data.
	if other := lineage.Decode(c.forcing.revived.GetLineage()); other != nil {
		requests = append(requests, &mvcc.Waive{Other: other})
	}
	if c.forcing.recovery && c.forcing.bump == 0 {
		known := max(ix.Rev, c.forcing.revived.GetRevision()) // clients of a history that is given up have seen its revisions
		c.forcing.bump = uint64(lineage.FirstRevision(lineage.CauseRestored, known, opts.Machine.Now()) - ix.Rev)
	}
	if c.forcing.bump > 0 || ix.Standby().Active() { // a standby raises nothing, but notes the loss
		requests = append(requests, &mvcc.Bump{By: int64(c.forcing.bump)})
	}
	return requests
}

// logForcedRevision tells the operator whether the forced cluster may give out revisions that clients have already seen.
func (c *Cluster) logForcedRevision() {
	ix := c.store.Index()
	if ix.Standby().Active() {
		c.logger.Info("this store is a standby, so it keeps the revisions of its source", "revision", ix.Rev)
		return
	}
	rev := ix.Rev
	if by := c.forcing.bump; by > 0 {
		c.logger.Info("the revision was raised, and older revisions are compacted", "revision", rev, "by", by)
		return
	}
	c.logger.Warn("clients may have seen higher revisions than this member has, and their caches would stay wrong. "+
		"Restart every client that watches, or start again with --force-new-cluster --force-new-cluster-bump-revision=1000000000", "revision", rev)
}

// removeOthers implements --force-new-cluster by removing all other members. After one call has succeeded, further calls do nothing.
// Until then, every restart requires that flag. A restart without the flag would turn the unreachable members back into voters.
func (c *Cluster) removeOthers(ctx context.Context) error {
	if wait.Closed(c.forcing.done) {
		return nil
	}
	if c.manager != nil { // only a managed cluster keeps a note of the fork
		if err := c.manager.nameRemovals(ctx); err != nil {
			return err
		}
	}
	for _, request := range c.forcingRequests(c.store.Index()) {
		if _, err := c.store.Do(sqllog.WithCaller(ctx, mvcc.ServerItself), request, 0); err != nil {
			return err
		}
	}
	if c.manager != nil {
		if err := c.manager.endFork(c.store.Index()); err != nil {
			return err
		}
	}
	for _, note := range []datadir.File{datadir.Removed, datadir.Superseded, datadir.Recovering} {
		if err := datadir.Remove(note.In(c.flags.DataDir)); err != nil {
			return fmt.Errorf("note that the recovery is over: %w", err)
		}
	}
	if err := c.log.EndForcing(); err != nil {
		return fmt.Errorf("note that the new cluster is there: %w", err)
	}
	c.logForcedRevision()
	close(c.forcing.done)
	return nil
}

// forceDone reports whether --force-new-cluster, if set, has removed the other members.
func (r *replica) forceDone() bool { return r.forcing == nil || wait.Closed(r.forcing.done) }

// awaitForceDone waits until --force-new-cluster, if set, has removed the other members. Clients must not see the old members.
func (r *replica) awaitForceDone(ctx context.Context) {
	if r.forcing == nil {
		return
	}
	select {
	case <-r.forcing.done:
	case <-ctx.Done():
	}
}

package cluster

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The condition rival_cluster reports another history. Some signs of one need no --peers. Those signs stop nobody:
// without a list of all servers, neither side knows whether it is the stray one.

// rivalEvidence is a way in which a member learns of another history.
type rivalEvidence int

const (
	bySurvey     rivalEvidence = iota
	byReport                   // a member says that this one was removed, and this cluster knows nothing of that
	byRemoved                  // a removed member runs with a leader of its own
	byDivergence               // a member has entries that this leader never had
	signs
)

// rivalry holds the condition for as long as any sign does. It is safe for concurrent use.
type rivalry struct {
	list *condition.List
	// callers has the IDs of the removed members that have called since the last look, and diverged those that Raft ignores.
	// A value of diverged is that member's revision, or 0 until it is known.
	callers, diverged sync.Map

	mu    sync.Mutex
	found [signs]*condition.Condition
}

// set records what a sign shows. nil means nothing.
func (r *rivalry) set(by rivalEvidence, c *condition.Condition) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.found[by] = c
	for _, c := range r.found {
		if c != nil {
			c.Name = condition.RivalCluster
			r.list.Set(*c)
			return
		}
	}
	r.list.Clear(condition.RivalCluster)
}

// rivalInterval is longer than the time between two calls of a running member.
const rivalInterval = 3 * time.Second

// watchRivals raises and ends the condition for the signs that need no --peers.
func (c *Cluster) watchRivals(ctx context.Context) error {
	select {
	case <-c.port.needed:
	case <-ctx.Done():
	}
	for wait.Sleep(ctx, rivalInterval) {
		c.learnOfDivergence(ctx)
		c.rivalry.set(byDivergence, c.divergence())
		if c.manager == nil { // a manager asks its peers instead
			c.rivalry.set(byReport, c.falseRemoval())
			c.rivalry.set(byRemoved, c.removedButLed(ctx))
		}
	}
	return nil
}

func (c *Cluster) divergence() *condition.Condition {
	for _, m := range c.store.Index().Members() {
		if _, ok := c.rivalry.diverged.Load(m.ID); ok {
			return &condition.Condition{
				Text: fmt.Sprintf("the member %s has writes that this cluster never had, and is ignored", memberLabel(m.ID, c.Members())),
				Plan: c.planForDiverged(m),
			}
		}
	}
	return nil
}

func (c *Cluster) planForDiverged(m *mvcc.Member) remedy.Plan {
	name := c.nameOf(m.ID)
	plan := remedy.If("you do not need those writes", removeMember(m.ID)).Losing(selfmanage.OnlyOn(name))
	return plan.OrIf("the other members have lost their data, or run on old copies", c.forceNewCluster(name, c.memberPeers(m.ID).Names())...).
		Losing("the writes that " + name + " lacks")
}

// refusesCaller is Cluster.removed for the guard of the peer port.
func (c *Cluster) refusesCaller(id uint64) bool {
	removed := c.removed(id)
	if removed {
		c.rivalry.callers.Store(id, true)
	}
	return removed
}

// keepOne returns the plan for a server that runs in a second cluster. more has the steps that follow its stop.
func (c *Cluster) keepOne(name string, more ...remedy.Step) remedy.Plan {
	steps := []remedy.Step{remedy.Stop().On(name), remedy.MoveAway(remedy.DataDirectory).On(name)}
	return remedy.If("the cluster of "+c.flags.Name+" has your data", append(steps, more...)...).Losing("the writes that only the cluster of "+name+" has").
		OrIf("the cluster of "+name+" has your data", remedy.Run("see the plan of that cluster", "keelson", "status", "--local").On(name).
			Noting(`"If another member comes back" in docs/emergencies/no-leader.md says how to compare the two`))
}

// falseRemoval returns the condition while the reports go on that checkRemovalReport has disproved.
func (c *Cluster) falseRemoval() *condition.Condition {
	h := c.reports
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.disproved == 0 {
		return nil
	}
	if time.Since(h.last) > 2*rivalInterval {
		delete(h.checks, h.disproved)
		h.disproved = 0
		return nil
	}
	return &condition.Condition{
		Text: fmt.Sprintf("split brain: the member %x now runs as a second cluster", h.disproved),
		Plan: c.keepOne(c.nameOf(h.disproved), removeMember(h.disproved)),
	}
}

// removedButLed calls back the removed members that have called. A call alone proves nothing: the member may be about to stop.
func (c *Cluster) removedButLed(ctx context.Context) *condition.Condition {
	for _, m := range c.store.Index().RemovedMembers() {
		if _, called := c.rivalry.callers.LoadAndDelete(m.ID); called && c.hasOwnLeader(ctx, m) {
			return &condition.Condition{Text: fmt.Sprintf("the removed member %x runs in a second cluster", m.ID), Plan: c.keepOne(cmp.Or(m.Name, fmt.Sprintf("%x", m.ID)))}
		}
	}
	return nil
}

// hasOwnLeader reports whether a removed member can still confirm, with a majority, that it is a member.
func (c *Cluster) hasOwnLeader(ctx context.Context, m *mvcc.Member) bool {
	conn, err := c.dialing.Dial(m.PeerURLs...)
	if err != nil {
		return false
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	r, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
	return err == nil && r.GetHeader().GetClusterId() == m.ClusterID && r.GetHeader().GetMemberId() == m.ID &&
		slices.ContainsFunc(r.Members, func(x *pb.Member) bool { return x.ID == m.ID })
}

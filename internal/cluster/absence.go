package cluster

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Absence implements store.Redundancy. It returns the plans for a missing leader, and for missing members.
func (c *Cluster) Absence() store.Absence {
	a := store.Absence{Founding: c.role() == founding}
	away := c.away()
	if len(away) > 0 {
		a.OfLeader = selfmanage.Bring(away)
	} else {
		a.OfLeader = remedy.Do(remedy.Wait("the election has ended")).OrIf("that takes more than a minute", selfmanage.Connect(c.memberPeers(0))...)
	}
	leader, _, _, _ := c.log.Leader()
	switch {
	case c.manager != nil:
		a.OfMembers = c.manager.planForMissing(away)
		if outage := c.manager.lastOutage.Load(); outage != nil {
			a.WhyNoLeader, a.OfLeader, a.OfMembers = outage.Why, outage.Plan, remedy.Do(remedy.Follow(condition.NoLeader))
		}
	case len(away) == 0:
	case leader == 0 && !c.isMajority(c.ActiveSince):
		a.OfMembers, a.OfLeader = a.OfLeader, a.OfLeader.Or(c.planWithout(away))
	default:
		a.OfMembers = a.OfLeader
		for _, m := range c.store.Index().Members() {
			if name := c.nameOf(m.ID); leader != 0 && away.Rank(name) >= 0 {
				a.OfMembers = a.OfMembers.OrIf(name+" or its data is lost for good", removeMember(m.ID))
			}
		}
	}
	if len(away) == 0 && c.log.CopyTooLarge() {
		a.WhyNoLeader = "this member needs a copy of the database, which does not fit on its disk"
		a.OfLeader = remedy.Do(remedy.FreeSpace(c.flags.DataDir).Noting("The member then tries again by itself"))
	}
	return a
}

// memberPeers returns the members by their names, except the one with the given ID.
func (r *replica) memberPeers(except uint64) (all selfmanage.Peers) {
	for _, m := range r.store.Index().Members() {
		if m.ID != except && len(m.PeerURLs) > 0 {
			all = append(all, selfmanage.Peer{Name: r.nameOf(m.ID), URL: m.PeerURLs[0]})
		}
	}
	slices.SortFunc(all, func(a, b selfmanage.Peer) int { return cmp.Compare(a.Name, b.Name) })
	return all
}

func hasMember(ix *mvcc.Index, name string) bool {
	return slices.ContainsFunc(ix.Members(), func(m *mvcc.Member) bool { return m.Name == name })
}

// away returns the members to which this one has no connection.
func (c *Cluster) away() selfmanage.Peers {
	members := c.store.Index().Members()
	return slices.DeleteFunc(c.memberPeers(c.Self().Member), func(p selfmanage.Peer) bool {
		return slices.ContainsFunc(members, func(m *mvcc.Member) bool { return c.nameOf(m.ID) == p.Name && !c.ActiveSince(m.ID).IsZero() })
	})
}

// planWithout returns the ways of a static cluster whose quorum is lost for good.
func (c *Cluster) planWithout(lost selfmanage.Peers) (plan remedy.Plan) {
	others := slices.DeleteFunc(c.memberPeers(c.Self().Member).Names(), func(other string) bool { return lost.Rank(other) >= 0 })
	survivors := append([]string{c.flags.Name}, others...)
	for i, name := range survivors {
		clause := selfmanage.Be(lost.Names()) + " lost for good"
		if len(others) > 0 {
			clause += ", and " + name + " has the highest Raft index of the others"
		}
		steps := c.forceNewCluster(name, slices.Delete(slices.Clone(survivors), i, i+1))
		plan = plan.Or(remedy.If(clause, steps...).Losing("the writes that " + name + " lacks"))
	}
	return plan
}

// forceNewCluster returns the steps that make a member the only one. others are the members that run.
func (c *Cluster) forceNewCluster(name string, others []string) (steps []remedy.Step) {
	if len(others) > 0 {
		steps = append(steps, remedy.Stop().On(others...), remedy.MoveAway(remedy.DataDirectory).On(others...))
	}
	steps = append(steps, selfmanage.Force(name, remedy.Restart())...)
	steps[len(steps)-1].Note = `The other members must stay off. "Force a new cluster" in docs/emergencies/no-leader.md says how to add them again`
	return steps
}

func removeMember(id uint64) remedy.Step {
	return remedy.Call("remove the member", "keelson", "member", "remove", fmt.Sprintf("%x", id), "--id").
		Noting("docs/advanced/by-hand.md#change-the-members says how to replace it")
}

// planForMissing returns the plan for the members that are away, and for the wanted peers that are no members.
func (m *manager) planForMissing(away selfmanage.Peers) remedy.Plan {
	ix, peers, site := m.store.Index(), m.flags.Peers(), m.flags.Site()
	wanted := cmp.Or(m.wantedMembers(), m.flags.initialSize()) // the first leader has yet to record the size
	missing := slices.Clone(away)
	for _, p := range peers[:min(wanted, len(peers))] {
		if len(ix.Members()) < wanted && p.Name != m.flags.Name && !hasMember(ix, p.Name) {
			missing = append(missing, p)
		}
	}
	if len(missing) == 0 {
		return remedy.If("the cluster is to stay as small as it is", resize(len(ix.Members()))).
			OrIf("it is to grow", remedy.Set("peers", "LIST").On(remedy.AllServers).Noting(fmt.Sprintf("LIST must have %d servers", wanted)),
				remedy.Restart().On(remedy.AllServers))
	}
	wasMember := func(p selfmanage.Peer) bool {
		return slices.ContainsFunc(ix.RemovedMembers(), func(x *mvcc.Member) bool { return x.Name == p.Name })
	}
	servers := m.lastAnswers(missing)
	isNew := m.role() == founding || len(ix.Members()) <= wanted/2 && !slices.ContainsFunc(missing, wasMember)
	plan := site.Gather(selfmanage.Missing{
		Servers: servers, Own: &peerspb.State{Cluster: m.Self().Cluster, Lineage: ix.Lineage().Encode()},
		SinceRestore: ix.Lineage().Point().Restored != 0 && isNew && len(away) == 0,
	})
	silent := servers.Silent().Names()
	switch leader, _, _, _ := m.log.Leader(); {
	case len(silent) == 0, leader == 0:
	case site.Invited:
		for _, name := range silent {
			plan = plan.OrIf(name+" is lost for good", site.Evict(name).
				Noting("A new machine that joins under the name "+name+" replaces it without an eviction"))
		}
	case len(away) == 0 && !site.InKubernetes:
		plan = plan.OrIf("the cluster is to stay as small as it is", resize(len(ix.Members())))
	default:
		plan[0].Steps[0].Note = cmp.Or(plan[0].Steps[0].Note,
			"A server without data joins by itself, also on a new machine: docs/every-day/members.md has the details")
	}
	return plan
}

func resize(members int) remedy.Step {
	return remedy.Call("change the wanted size", "keelson", "member", "resize", fmt.Sprint(members))
}

// lastAnswers returns what the servers have said in the last survey. A server that was not asked counts as silent.
func (m *manager) lastAnswers(servers selfmanage.Peers) (answers selfmanage.Survey) {
	last := *cmp.Or(m.lastSurvey.Load(), new(selfmanage.Survey))
	for _, p := range servers {
		a := selfmanage.Answer{Peer: p}
		if i := slices.IndexFunc(last, func(a selfmanage.Answer) bool { return a.Name == p.Name }); i >= 0 {
			a = last[i]
		}
		answers = append(answers, a)
	}
	return answers
}

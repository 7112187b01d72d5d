package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/server/store"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file implements store.Redundancy. It tells whether the cluster would survive a failure, and what to do about missing members.

// Unprotected judges by the wanted size, if there is one. A cluster that has not reached that size breaks its promise.
func (c *Cluster) Unprotected() string {
	switch size := cmp.Or(c.WantedMembers(), len(votersOf(c.store.Index()))); {
	case c.role() == unlisted, c.role() == founding:
	case size == 1:
		return "it has one voting member"
	case size == 2 && !c.witnessed:
		return "it has two voting members, and no witness"
	}
	return ""
}

func (c *Cluster) ProveFailover(ctx context.Context, effort condition.Effort) condition.Evidence {
	own := condition.KeptUnless()
	if c.manager != nil {
		own = condition.KeptUnless(c.manager.checkFlags()...)
	}
	if own.State == condition.Kept && c.pair != nil && c.pair.isPair() {
		own = c.pair.proveFailover(ctx, effort)
	}
	if own.State != condition.Kept {
		return own
	}
	err := c.awaitRedundancy(ctx)
	if err == nil && effort == condition.Full {
		err = c.callVoters(ctx)
	}
	if err != nil {
		return condition.Evidence{State: condition.NotKnown, Text: err.Error()}
	}
	return own
}

// callVoters tests the links between followers, which only an election needs. A cut one counts as connected for some seconds.
func (c *Cluster) callVoters(ctx context.Context) error {
	for _, m := range c.log.Members() {
		if !m.Learner && m.ID != c.Self().Member && !c.StillAnswers(ctx, m.ID) {
			return fmt.Errorf("a call to %s has failed", c.nameOf(m.ID))
		}
	}
	return nil
}

// awaitRedundancy waits until the wanted members vote. On the leader it also waits until each has synced all that is committed now.
func (c *Cluster) awaitRedundancy(ctx context.Context) error {
	var goal uint64
	for obstacle := errors.New("the member is stopping, or its disk hangs"); ; {
		s, err := c.log.Status(ctx)
		if err != nil {
			return obstacle
		}
		goal = cmp.Or(goal, s.Commit)
		if obstacle = c.checkVoters(s, goal); obstacle == nil || !wait.Sleep(ctx, busyInterval/5) {
			return obstacle
		}
	}
}

func (c *Cluster) checkVoters(s raft.Status, goal uint64) error {
	ix, wanted := c.store.Index(), c.WantedMembers()
	voters := slices.DeleteFunc(slices.Clone(s.Members), func(m raft.Member) bool { return m.Learner })
	if len(voters) != len(votersOf(ix)) || wanted > 0 && (len(voters) != wanted || len(ix.Members()) != wanted) || c.Unprotected() != "" {
		return errors.New("a membership change has not finished")
	}
	for _, m := range voters {
		if s.Leader == s.ID && s.Progress[m.ID].Match < goal {
			return fmt.Errorf("the member %s has not caught up", c.nameOf(m.ID))
		}
	}
	return nil
}

// checkFlags finds flags that would keep the cluster from healing, or would let a second one be founded.
func (m *manager) checkFlags() []condition.Condition {
	found := func(format string, args ...any) []condition.Condition {
		return []condition.Condition{{Name: condition.NoReplacement, Text: fmt.Sprintf(format, args...)}}
	}
	ix := m.store.Index()
	wanted := ix.WantedSize().Members
	if ix.AuthEnabled() && !m.checksPeers && wanted > 1 {
		return found("authentication is on, and the peer port does not require certificates, so no server can join or be replaced")
	}
	for _, x := range ix.Members() {
		switch rank := m.flags.peers.Rank(x.Name); {
		case x.Name == "" || wanted == 0 || m.flags.MachineList != nil: // the list of machines follows the cluster
		case rank < 0:
			return found("--peers does not list the member %s at %v, so this server could not contact it after a loss of its own data", x.Name, x.PeerURLs)
		case !slices.Contains(x.PeerURLs, m.flags.peers[rank].URL) && !m.hasMoved(ix) && m.callerURL(x.ID) == "":
			return found("the URL of the member %s in --peers differs from the one that the cluster uses, %v", x.Name, x.PeerURLs)
		case rank >= wanted && wanted > 1 && len(ix.Members()) == wanted:
			return found("--peers does not have the member %s among its first %d, so this server would not admit it again", x.Name, wanted)
		}
	}
	return nil
}

// proveFailover adds what a claim needs: an open pact that both members hold, and a witness that can be written.
func (p *pair) proveFailover(ctx context.Context, effort condition.Effort) condition.Evidence {
	s := p.side()
	if effort == condition.Full {
		switch err := p.tryWitness(ctx, s); {
		case ctx.Err() != nil:
			return condition.Evidence{State: condition.NotKnown, Text: "the witness has not responded in time"}
		case err != nil:
			return condition.KeptUnless(p.witnessFailing(err))
		}
	}
	if p.protects(s) && !s.Lost && p.unfit() == "" {
		return condition.KeptUnless()
	}
	return condition.Evidence{State: condition.NotKnown, Text: "the two members are not ready for a failover"} // pair.report has the condition
}

// tryWitness writes to the witness, and reads the member's pact there.
func (p *pair) tryWitness(ctx context.Context, s raft.PairState) error {
	if err := p.proof.Renew(ctx); err != nil || s.Pact.ID == "" {
		return err
	}
	standing, err := p.witness().Look(ctx, s.Pact.ID)
	if err == nil && !standing.Open() && p.side().Pact.ID == s.Pact.ID {
		p.note(func(f *pairFindings) { f.spent = s.Pact.ID })
	}
	return err
}

// Absence implements store.Redundancy.
func (c *Cluster) Absence() store.Absence {
	a, away := store.Absence{Founding: c.role() == founding}, c.away()
	if len(away) > 0 {
		a.Missing = "the server has no connection to " + remedy.List(away.Names())
	}
	switch leader, _, _, _ := c.log.Leader(); {
	case !c.forceDone(): // the log still lists the members that this one is leaving behind
	case c.manager != nil:
		c.manager.explain(&a, away)
	case len(away) == 0:
	case leader == 0:
		a.OfLeader = c.planWithout(away)
	default:
		a.OfMembers = remedy.Do(remedy.Start().On(away.Names()...))
		for _, m := range c.store.Index().Members() {
			if name := c.nameOf(m.ID); away.Rank(name) >= 0 {
				a.OfMembers = a.OfMembers.OrIf(name+" or its data is lost for good", removeMember(m.ID))
			}
		}
	}
	if len(away) == 0 && c.log.CopyTooLarge() {
		a.WhyNoLeader = "this member needs a copy of the database, which does not fit on its disk"
		a.OfLeader = remedy.Do(remedy.FreeSpace(c.flags.DataDir))
	}
	return a
}

// explain adds the wanted peers that are no members, and what the surveys have shown. Without a leader, only a survey yields a plan.
func (m *manager) explain(a *store.Absence, away selfmanage.Peers) {
	ix := m.store.Index()
	wanted := cmp.Or(m.wantedMembers(), m.flags.initialSize()) // the first leader has yet to record the size
	voters := len(votersOf(ix))
	if isShort := len(ix.Members()) < wanted || a.Founding && voters < wanted; isShort && len(away) == 0 && m.role() != unlisted {
		a.Missing = fmt.Sprintf("the cluster has only %d of its %d members", voters, wanted)
		if a.Founding {
			a.Missing += ", and serves no clients until all of them have joined"
		}
	}
	if outage := m.lastOutage.Load(); outage != nil {
		a.WhyNoLeader, a.OfLeader = outage.Why, outage.Plan
		return
	}
	if a.Missing == "" {
		return
	}
	missing := slices.Clone(away)
	for rank, p := range m.flags.Peers() {
		if rank < wanted && len(ix.Members()) < wanted && p.Name != m.flags.Name && !hasMember(ix, p.Name) {
			missing = append(missing, p)
		}
	}
	answers := m.lastAnswers(missing)
	if asked := slices.DeleteFunc(slices.Clone(answers), func(a selfmanage.Answer) bool { return a.State == nil && a.Err == nil }); len(asked) > 0 {
		a.Missing += ": " + asked.String()
	}
	gather := m.toGather(answers)
	if gather.Outvoting {
		a.Missing += fmt.Sprintf(". Older data on %s could undo a restore or a recovery", remedy.List(gather.Servers.Names()))
	}
	if leader, _, _, _ := m.log.Leader(); leader != 0 {
		a.OfMembers = m.flags.Site().Gather(gather).Or(m.planWithout(answers))
	}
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

// planWithout returns the plan of a static member that has no leader, and no connection to some members.
func (c *Cluster) planWithout(lost selfmanage.Peers) remedy.Plan {
	plan := remedy.Do(remedy.Start().On(lost.Names()...))
	// A restored member publishes its URLs under its first leader. Until then the others may have the old data, and would undo the restore.
	if self := c.store.Index().MemberByID(c.Self().Member); c.Self().Origin != 0 && self != nil && len(self.ClientURLs) == 0 {
		plan[0].If = selfmanage.Be(lost.Names()) + " restored from the same backup as " + c.flags.Name
	}
	if c.isMajority(c.ActiveSince) {
		return plan
	}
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
	steps[len(steps)-1].Note = "The other members must stay off"
	return steps
}

func removeMember(id uint64) remedy.Step {
	return remedy.Call("remove the member", "keelson", "member", "remove", fmt.Sprintf("%x", id), "--id")
}

// toGather tells from this member's own disk whether the missing servers may have the data of an earlier history.
func (m *manager) toGather(missing selfmanage.Survey) selfmanage.Missing {
	ix := m.store.Index()
	outside := slices.DeleteFunc(slices.Clone(missing), func(a selfmanage.Answer) bool { return hasMember(ix, a.Name) })
	recovered := len(m.forks(ix)) > 0
	restored := ix.Lineage().Point().Restored != 0 && !recovered
	hadEarlierHistory := restored || recovered || m.Self().Origin != 0
	if hadEarlierHistory && len(outside) > 0 && (len(outside) >= len(ix.Members()) || m.role() == founding) {
		return selfmanage.Missing{Servers: outside, Restored: restored, Outvoting: true}
	}
	return selfmanage.Missing{Servers: missing}
}

// planWithout returns the ways of a member with a leader that do without the missing servers.
func (m *manager) planWithout(missing selfmanage.Survey) (plan remedy.Plan) {
	ix, site := m.store.Index(), m.flags.Site()
	switch {
	case m.flags.MachineList != nil:
		for _, name := range missing.Silent().Names() {
			plan = plan.OrIf(name+" is lost for good", site.Evict(name))
		}
	case !site.InKubernetes && !slices.ContainsFunc(missing, func(a selfmanage.Answer) bool { return hasMember(ix, a.Name) }):
		resize := remedy.Call("change the wanted size", "keelson", "member", "resize", fmt.Sprint(len(ix.Members())))
		plan = remedy.If("the cluster is to stay as small as it is", resize)
	}
	return plan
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

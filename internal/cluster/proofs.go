package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/remedy"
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
		return "two members need --witness"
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
	found := func(text string, plan remedy.Plan) []condition.Condition {
		return []condition.Condition{{Name: condition.NoReplacement, Text: text, Plan: plan}}
	}
	ix := m.store.Index()
	wanted := ix.WantedSize().Members
	if ix.AuthEnabled() && !m.checksPeers && wanted > 1 {
		var steps []remedy.Step
		for _, setting := range [][2]string{{"peer-cert-file", "CERT"}, {"peer-key-file", "KEY"}, {"peer-trusted-ca-file", "CA"}} {
			steps = append(steps, remedy.Set(setting[0], setting[1]).On(remedy.AllServers))
		}
		return found("authentication is on, and the peer port does not require certificates, so no server can join or be replaced",
			remedy.Do(append(steps, remedy.Restart().On(remedy.AllServers).Noting("The peer URLs must use https"))...))
	}
	correct := func(clause string) remedy.Plan {
		return remedy.If(clause, remedy.Set("peers", m.membersFirst(ix).String()), remedy.Restart())
	}
	for _, x := range ix.Members() {
		switch rank := m.flags.peers.Rank(x.Name); {
		case x.Name == "" || wanted == 0 || m.flags.MachineList != nil: // the list of machines follows the cluster
		case rank < 0:
			return found("--peers does not list the member "+x.Name+", so this server could not contact it after a loss of its own data",
				correct(x.Name+" stays a member").OrIf(x.Name+" is being replaced", remedy.Wait("its successor has joined")))
		case !slices.Contains(x.PeerURLs, m.flags.peers[rank].URL) && !m.hasMoved(ix) && m.callerURL(x.ID) == "":
			return found(fmt.Sprintf("the URL of the member %s in --peers differs from the one that the cluster uses, %v", x.Name, x.PeerURLs),
				correct(x.Name+" keeps its URL").
					OrIf(x.Name+" is to move", remedy.Set("peers", m.flags.peers.String()).On(remedy.AllServers), remedy.Restart().On(remedy.AllServers)))
		case rank >= wanted && wanted > 1 && len(ix.Members()) == wanted:
			successors := slices.DeleteFunc(m.flags.peers[:wanted].Names(), func(name string) bool { return hasMember(ix, name) })
			return found(fmt.Sprintf("--peers does not have the member %s among its first %d, so this server would not admit it again", x.Name, wanted),
				remedy.If(x.Name+" is being replaced", remedy.Start().On(successors...)).Or(correct(x.Name+" stays a member")))
		}
	}
	return nil
}

// membersFirst returns a --peers that begins with all members, at the URLs of the log. It keeps the order of the present list.
func (m *manager) membersFirst(ix *mvcc.Index) selfmanage.Peers {
	members, listed := m.memberPeers(0), m.flags.peers
	place := func(p selfmanage.Peer) int { return cmp.Or(listed.Rank(p.Name)+1, len(listed)+1) }
	slices.SortStableFunc(members, func(a, b selfmanage.Peer) int { return place(a) - place(b) })
	return append(members, slices.DeleteFunc(slices.Clone(listed), func(p selfmanage.Peer) bool {
		return hasMember(ix, p.Name) || slices.ContainsFunc(members, func(x selfmanage.Peer) bool { return x.URL == p.URL })
	})...)
}

// proveFailover adds what a claim needs: an open pact that both members hold, and a witness that can be written.
func (p *pair) proveFailover(ctx context.Context, effort condition.Effort) condition.Evidence {
	s := p.side()
	if effort == condition.Full {
		switch err := p.tryWitness(ctx, s); {
		case ctx.Err() != nil:
			return condition.Evidence{State: condition.NotKnown, Text: "the witness has not responded in time: check its mount or the network to it"}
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

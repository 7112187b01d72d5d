package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// This file implements store.Redundancy.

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

// checkFlags finds flags that would keep the cluster from healing, or would let a second one be founded (A2).
func (m *manager) checkFlags() []condition.Condition {
	found := func(text, remedy string) []condition.Condition {
		return []condition.Condition{{Name: condition.NoReplacement, Text: text, Remedy: remedy}}
	}
	ix := m.store.Index()
	wanted := ix.WantedSize().Members
	if ix.AuthEnabled() && !m.checksPeers && wanted > 1 {
		return found("authentication is on, and the peer port does not require certificates, so no server can join or be replaced",
			"Give all servers --peer-cert-file, --peer-key-file and --peer-trusted-ca-file")
	}
	for _, x := range ix.Members() {
		switch rank := m.flags.peers.Rank(x.Name); {
		case x.Name == "" || wanted == 0 || m.flags.Roll != nil: // the list of machines follows the cluster
		case rank < 0:
			return found("--peers does not list the member "+x.Name,
				"Unless that member is being replaced, add it to --peers and restart this server. If this server loses its data, it must be able to contact all members")
		case !slices.Contains(x.PeerURLs, m.flags.peers[rank].URL) && !m.hasMoved(ix) && m.callerURL(x.ID) == "":
			return found(fmt.Sprintf("the URL of the member %s in --peers differs from the one that the cluster uses, %v", x.Name, x.PeerURLs),
				"Correct the flag, and restart this server. To move a member, give all servers its new URL in --peers, and restart them")
		case rank >= wanted && wanted > 1 && len(ix.Members()) == wanted:
			return found(fmt.Sprintf("--peers does not have the member %s among its first %d, so this server would not admit it again", x.Name, wanted),
				"Start the server that replaces it. If there is none, give all servers the same --peers, and restart them")
		}
	}
	return nil
}

func (c *Cluster) Absence() store.Absence {
	if c.manager == nil {
		return store.Absence{}
	}
	return c.manager.absence()
}

func (m *manager) absence() store.Absence {
	a := store.Absence{Founding: m.role() == founding, ByInvitation: m.flags.Roll != nil}
	if advice := m.outageAdvice.Load(); advice != nil {
		a.OfLeader = *advice
	}
	survey := m.lastSurvey.Load()
	if survey == nil {
		return a
	}
	waiting := slices.DeleteFunc(slices.Clone(*survey), func(x selfmanage.Answer) bool {
		own := x.State.GetPhase() == peerspb.State_MEMBER && x.State.Cluster == m.Self().Cluster
		return x.State == nil || own || m.flags.Peers().Rank(x.Name) >= m.wantedMembers()
	})
	var names []string
	for _, x := range waiting {
		names = append(names, x.Name)
	}
	if len(waiting) > 0 {
		a.OfMembers = fmt.Sprintf("These servers are running, but have not joined the cluster: %v. keelson status on %s says what each is waiting for",
			waiting, strings.Join(names, " and "))
	}
	return a
}

// proveFailover adds what a claim needs (P2): an open pact that both members hold, and a witness that can be written.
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

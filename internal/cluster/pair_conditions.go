package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/status/condition"
)

// isPair reports whether the cluster has two voters, or is meant to.
func (p *pair) isPair() bool {
	ix := p.store.Index()
	return cmp.Or(ix.WantedSize().Members, p.flags.initialSize()) == 2 || len(votersOf(ix)) == 2
}

// report keeps the conditions of a pair.
func (p *pair) report(ctx context.Context) error {
	reported := p.conditions.NewPart()
	for {
		s, changed := p.log.Pair().State()
		var found []condition.Condition
		if ctx.Err() == nil && !p.stopping.Load() {
			found = p.judge(s)
		}
		reported.Report(found...)
		if ctx.Err() != nil {
			return nil
		}
		select {
		case <-ctx.Done():
		case <-changed:
		case <-time.After(idleInterval):
		}
	}
}

func (p *pair) judge(s raft.PairState) (all []condition.Condition) {
	add := func(name condition.Name, text, remedy string) {
		all = append(all, condition.Condition{Name: name, Text: text, Remedy: remedy})
	}
	if !p.isPair() {
		add(condition.WitnessUnused, "--witness has no effect, because only a cluster of two members uses it", p.howToPair())
		return all
	}
	f := p.findings()
	if f.witness != nil {
		all = append(all, p.witnessFailing(f.witness))
	}
	switch waits := p.whyWaiting(s); {
	case p.managed.role() != voter:
	case waits != "":
		all = append(all, condition.Condition{
			Name: condition.AwaitsPartner, Text: waits, Remedy: p.waitingRemedy(), Causes: []condition.Name{condition.NoLeader, condition.MemberAway},
		})
	case s.Voters == 1:
		alone := p.oneDisk()
		if s.Solo() && f.welcome != nil {
			alone.Text += "; " + f.welcome.Error()
		}
		alone.Remedy = cmp.Or(p.managed.absence().OfMembers, alone.Remedy+". It catches up automatically, even if its disk is empty")
		all = append(all, alone)
	case s.Partner != 0 && !s.Lost && !p.protects(s) && p.unfit() == "":
		text := "the two members have not agreed on their witness, so if one fails, the other may stop too"
		if f.pact != nil {
			text += ": " + f.pact.Error()
		}
		add(condition.NoFailover, text, "This is normal for a moment after a member has returned. "+
			"If it persists, give both members the same --witness, and check that both can write to that directory or bucket")
	}
	return all
}

func (p *pair) witnessFailing(err error) condition.Condition {
	return condition.Condition{
		Name: condition.WitnessFailing, Text: fmt.Sprintf("the witness %s cannot be used: %v", p.place, err),
		Remedy: "Fix the shared directory or the bucket. Until then, if one member fails, the other may stop too",
	}
}

func (r *replica) oneDisk() condition.Condition {
	return condition.Condition{
		Name: condition.OneDisk, Text: "the member " + r.nameOf(r.onlyVoter()) + " has taken over and runs alone, so new writes are on one disk only",
		Remedy: "Start the other member, or fix the network",
	}
}

func (r *replica) onlyVoter() uint64 {
	for _, m := range r.log.Members() {
		if !m.Learner {
			return m.ID
		}
	}
	return 0
}

// checkOneDisk is for a member that has taken over, and now runs without --witness. Its partner votes as soon as it is connected.
func (c *Cluster) checkOneDisk(context.Context) []condition.Condition {
	for _, id := range c.absent(c.store.Index()) {
		if id != c.Self().Member && c.ActiveSince(id).IsZero() {
			return []condition.Condition{c.oneDisk()}
		}
	}
	return nil
}

// whyWaiting says why a member that has lost its partner does not serve. Otherwise it returns "".
func (p *pair) whyWaiting(s raft.PairState) string {
	partner, why := s.Partner, p.findings().claim
	switch leader, _, _, _ := p.log.Leader(); {
	case s.Lost && why != nil:
	case s.Voters == 1 && !s.Voting && leader == 0 && time.Since(p.began) > p.leaderTimeout():
		partner = p.onlyVoter()
		why = errors.New("its partner has taken over, so this member may have missed writes")
	default:
		return ""
	}
	return fmt.Sprintf("this member waits for %s, and cannot take over: %v", p.nameOf(partner), why)
}

func (p *pair) waitingRemedy() string {
	recovery := "run keelson member recover --accept-loss " + dataDirFlag(p.flags.DataDir) + " on this server"
	if errors.Is(p.findings().claim, errOldData) {
		return "Put this member's newest data back, or start the other member, which may have the later writes. To discard those writes, " + recovery
	}
	return "Start the other member on its newest data, or fix the network or the witness, and nothing is lost. " +
		"Only if the other member's data is gone for good, " + recovery
}

func (p *pair) howToPair() string {
	switch {
	case p.flags.Roll == nil:
		return "Remove --witness, or run keelson member resize 2"
	case p.flags.Roll().Staying < 2:
		return "Add the second machine with keelson member invite"
	}
	return "Remove the setting witness from keelson.yaml on each machine, unless the cluster will shrink to two members"
}

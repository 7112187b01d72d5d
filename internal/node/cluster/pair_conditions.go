package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/service/condition"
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
		add(condition.WitnessUnused, "--witness decides no failover, because the cluster's size is not two", p.howToPair())
		return all
	}
	f := p.findings()
	if f.witness != nil {
		all = append(all, p.witnessFailing(f.witness))
	}
	switch waits := p.whyWaiting(s); {
	case p.role() != voter:
	case waits != "":
		all = append(all, condition.Condition{
			Name: condition.AwaitsPartner, Text: waits, Remedy: p.waitingRemedy(), Causes: []condition.Name{condition.NoLeader, condition.MemberAway},
		})
	case s.Voters == 1:
		alone := p.oneDisk()
		if s.Solo() && f.welcome != nil {
			alone.Text += "; " + f.welcome.Error()
		}
		alone.Remedy = cmp.Or(p.Absence().OfMembers, alone.Remedy+". It catches up by itself, also on an empty disk")
		all = append(all, alone)
	case s.Partner != 0 && !s.Lost && !p.protects(s) && p.unfit() == "":
		text := "the two members have not agreed on their witness, so the failure of one can stop both"
		if f.pact != nil {
			text += ": " + f.pact.Error()
		}
		add(condition.NoFailover, text, "That takes a moment after a member has returned. If it lasts, give both the same --witness, and mend that directory or bucket")
	}
	return all
}

func (p *pair) witnessFailing(err error) condition.Condition {
	return condition.Condition{
		Name: condition.WitnessFailing, Text: fmt.Sprintf("the witness %s cannot be used: %v", p.place, err),
		Remedy: "Mend the share or the bucket. Until then the failure of one member can stop both",
	}
}

func (r *replica) oneDisk() condition.Condition {
	return condition.Condition{
		Name: condition.OneDisk, Text: "the member " + r.nameOf(r.onlyVoter()) + " goes on alone, so new writes are on one disk only",
		Remedy: "Start the other member, or mend the network",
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
		why = errors.New("its partner has gone on alone, so it may have missed writes")
	default:
		return ""
	}
	return fmt.Sprintf("this member waits for %s, and does not go on alone: %v", p.nameOf(partner), why)
}

func (p *pair) waitingRemedy() string {
	recovery := "run keelson member recover --accept-loss " + dataDirFlag(p.flags.DataDir) + " on this server"
	if errors.Is(p.findings().claim, errOldData) {
		return "Put this member's newest data back, or start the other member, which may have the later writes. To give those writes up, " + recovery
	}
	return "Start the other member on its newest data, or mend the network or the witness, and nothing is lost. " +
		"Only if those data are gone for good, " + recovery
}

func (p *pair) howToPair() string {
	switch {
	case p.flags.Roll == nil:
		return "Remove the flag, or run keelson member resize 2"
	case p.flags.Roll().Staying < 2:
		return "Add the second machine with keelson member invite"
	}
	return "Remove the setting witness from each machine, unless the cluster will shrink to two"
}

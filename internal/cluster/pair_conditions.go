package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/cluster/witness"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/diagnose"
	"github.com/keelson-io/keelson/server/remedy"
	"github.com/keelson-io/keelson/server/selfmanage"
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
	if !p.isPair() {
		unused := condition.Condition{Name: condition.WitnessUnused, Text: "--witness has no effect, because only a cluster of two members uses it"}
		if p.flags.MachineList != nil && p.flags.MachineList().Staying < 2 {
			unused.Plan = remedy.Do(remedy.Call("add the second machine", "keelson", "member", "invite"))
		}
		return []condition.Condition{unused}
	}
	f := p.findings()
	if f.witness != nil {
		all = append(all, p.witnessFailing(f.witness))
	}
	switch waits := p.whyWaiting(s); {
	case p.managed.role() != voter:
	case waits != "":
		outage := cmp.Or(p.managed.lastOutage.Load(), new(selfmanage.Outage))
		all = append(all, condition.Condition{Name: condition.AwaitsPartner, Text: waits, Plan: outage.Plan})
	case s.Voters == 1:
		alone := p.oneDisk()
		if s.Solo() && f.promotion != nil {
			alone.Text += "; " + f.promotion.Error()
		}
		all = append(all, alone)
	case s.Partner != 0 && !s.Lost && !p.protects(s) && p.unfit() == "":
		text := "the two members have not agreed on their witness, so if one fails, the other may stop too"
		if f.pact != nil {
			text += ": " + f.pact.Error()
		}
		all = append(all, condition.Condition{Name: condition.NoFailover, Text: text})
	}
	return all
}

func (p *pair) witnessFailing(err error) condition.Condition {
	c := condition.Condition{Name: condition.WitnessFailing, Text: fmt.Sprintf("the witness %s cannot be used: %v", p.place, err)}
	if !errors.Is(err, witness.ErrUnfit) {
		c.Plan = diagnose.Place(fmt.Sprint(p.place), err)
	}
	return c
}

// oneDisk has no plan. While the partner is missing, member_away has it.
func (r *replica) oneDisk() condition.Condition {
	return condition.Condition{Name: condition.OneDisk, Text: "the member " + r.nameOf(r.onlyVoter()) + " runs alone, so new writes are on one disk only"}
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

// checkLostWitness is for a member that has had a pact, and now runs without --witness. Its partner may lack that flag too.
func (c *Cluster) checkLostWitness(context.Context) []condition.Condition {
	if ix := c.store.Index(); len(votersOf(ix)) != 2 || cmp.Or(c.WantedMembers(), 2) != 2 {
		return nil
	}
	return []condition.Condition{{
		Name: condition.NoFailover, Text: "the pair has had a witness, but now runs without one, so if one member fails, the other stops too",
	}}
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

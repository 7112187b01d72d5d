package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/cluster/witness"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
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
	add := func(name condition.Name, text string, plan remedy.Plan) {
		all = append(all, condition.Condition{Name: name, Text: text, Plan: plan})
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
			Name: condition.AwaitsPartner, Text: waits, Plan: p.planForWaiting(), Causes: []condition.Name{condition.NoLeader, condition.MemberAway},
		})
	case s.Voters == 1:
		alone := p.oneDisk(p.planForOneDisk())
		if s.Solo() && f.promotion != nil {
			alone.Text += "; " + f.promotion.Error()
		}
		all = append(all, alone)
	case s.Partner != 0 && !s.Lost && !p.protects(s) && p.unfit() == "":
		text := "the two members have not agreed on their witness, so if one fails, the other may stop too"
		if f.pact != nil {
			text += ": " + f.pact.Error()
		}
		both := p.memberPeers(0).Names()
		plan := remedy.If("a member has just returned", remedy.Wait("the two have agreed")).
			OrIf("the members do not have the same witness", shareWitness(both)...).
			OrIf("a member cannot use the witness", remedy.Follow(condition.WitnessFailing))
		if dir := fmt.Sprint(p.place); filepath.IsAbs(dir) {
			plan = plan.OrIf("the witness is on a share that one member has not mounted", remedy.MountShare(dir).On("that member"))
		}
		add(condition.NoFailover, text, plan)
	}
	return all
}

func (p *pair) witnessFailing(err error) condition.Condition {
	return condition.Condition{
		Name: condition.WitnessFailing, Text: fmt.Sprintf("the witness %s cannot be used: %v", p.place, err),
		Plan: p.repairWitness(err).Noting("Until then, if one member fails, the other may stop too"),
	}
}

func (p *pair) repairWitness(err error) remedy.Plan {
	if errors.Is(err, witness.ErrUnfit) {
		both := p.memberPeers(0).Names()
		return remedy.Do(remedy.Set("witness", "PLACE").On(both...).Noting("PLACE is another directory or bucket that both share"), remedy.Restart().On(both...))
	}
	return diagnose.Place(fmt.Sprint(p.place), err)
}

func (r *replica) oneDisk(plan remedy.Plan) condition.Condition {
	return condition.Condition{
		Name: condition.OneDisk, Text: "the member " + r.nameOf(r.onlyVoter()) + " has taken over and runs alone, so new writes are on one disk only",
		Plan: plan,
	}
}

// partner returns the other member, if the log has one.
func (r *replica) partner() selfmanage.Peers { return r.memberPeers(r.Self().Member) }

func (p *pair) planForOneDisk() remedy.Plan {
	partner := p.managed.lastAnswers(p.partner())
	isBack := len(partner) > 0 && partner[0].State.GetPhase() == peerspb.State_MEMBER && partner[0].State.Cluster == p.Self().Cluster
	if isBack || p.onlyVoter() != p.Self().Member {
		return remedy.Do(remedy.Wait("both members vote again")).OrIf("that does not happen", selfmanage.Connect(p.memberPeers(0))...)
	}
	return p.managed.planForMissing(p.partner())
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
			return []condition.Condition{c.oneDisk(selfmanage.Bring(c.partner()))}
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
		Plan: remedy.Do(shareWitness(c.memberPeers(0).Names())...),
	}}
}

func shareWitness(both []string) []remedy.Step {
	return []remedy.Step{remedy.Set("witness", "PLACE").On(both...).Noting("PLACE is a directory or bucket that both share"), remedy.Restart().On(both...)}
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

func (p *pair) planForWaiting() (plan remedy.Plan) {
	f, partner := p.findings(), p.managed.lastAnswers(p.partner())
	name := remedy.List(partner.Names())
	switch {
	case len(partner.Silent()) > 0:
		plan = selfmanage.Bring(partner.Peers())
		plan[0].Steps[0].Note = "It must start on its newest data"
	case len(partner) > 0 && partner[0].State.Phase == peerspb.State_MEMBER:
		plan = remedy.Do(selfmanage.Connect(p.memberPeers(0))...)
	default:
		plan = remedy.If("the newest data of "+name+" still exists",
			remedy.Stop().On(name), remedy.PutBack("that data").On(name), remedy.Start().On(name))
	}
	switch {
	case errors.Is(f.claim, errOldData):
		plan = plan.OrIf("the newest data of "+p.flags.Name+" still exists", remedy.Stop(), remedy.PutBack("that data"), remedy.Start())
	case f.witness != nil:
		plan = plan.OrIf("the witness can be repaired", remedy.Follow(condition.WitnessFailing))
	}
	return plan.Or(p.planWithout(name))
}

// planWithout returns the ways that give up the partner's data. A recovery may lose more than a restore, so the backup comes first.
func (p *pair) planWithout(name string) remedy.Plan {
	gone := "the data of " + name + " is gone for good"
	if p.conditions.Holds(condition.NewerBackup) {
		return remedy.If(gone, remedy.Follow(condition.NewerBackup))
	}
	if b := p.managed.backups.backup.Load(); b.GetNewer() == "" && b.GetUnknown() == "" {
		return remedy.If(gone, p.flags.Site().Recover(p.flags.Name, "--accept-loss")).Losing("the writes that " + p.flags.Name + " lacks")
	}
	if outage := p.managed.lastOutage.Load(); outage != nil && outage.Backup != nil {
		if ways := slices.DeleteFunc(slices.Clone(outage.Plan), func(w remedy.Way) bool { return w.Loses == "" }); len(ways) > 0 {
			return ways
		}
	}
	return remedy.If(gone, selfmanage.AwaitComparison(p.flags.Name))
}

func (p *pair) howToPair() remedy.Plan {
	const stays, pairs = "the cluster keeps its size", "the cluster is to have two members"
	switch {
	case p.flags.MachineList == nil:
		return remedy.If(stays, remedy.Unset("witness"), remedy.Restart()).OrIf(pairs, resize(2))
	case p.flags.MachineList().Staying < 2:
		return remedy.Do(remedy.Call("add the second machine", "keelson", "member", "invite"))
	}
	return remedy.If(stays, remedy.Unset("witness").On(remedy.AllServers), remedy.Restart().On(remedy.AllServers)).
		OrIf(pairs, remedy.Wait("the other machines have been evicted"))
}

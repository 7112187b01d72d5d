package cluster

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/oldcopy"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
)

// This file gathers the facts for oldcopy.Judge, and carries its verdicts out. It decides nothing.
//
// A member of a pair may commit alone. So Raft cannot protect it from an old copy of its own disk: the copy would serve, and would lack
// acknowledged writes. A member therefore asks on three occasions:
//
//   - An only voter reads its pact and asks its partner, at its start and then regularly (checkPact, stopIfOlder).
//   - A member that starts with a pact, and is not alone, reads that pact before it serves. It does not vote while its partner must
//     explain a use of the pact (Facts.StartedWith).
//   - Each starting voter lists the witness once, for records that are later than its data (Facts.Starting).

// describe returns what this member knows of itself.
func (p *pair) describe() oldcopy.Member {
	ix, s := p.store.Index(), p.side()
	added, removed := len(ix.Members())+len(ix.RemovedMembers()), len(ix.RemovedMembers())
	m := oldcopy.Member{
		Lineage: ix.Lineage(), Revision: ix.Rev, Changes: added + removed, Voters: s.Voters, Voting: s.Voting, Since: s.Since,
		Pact: oldcopy.LastPact{ID: s.Pact.ID, Partner: s.Pact.Partner, Index: s.Pact.Index, Token: s.Pact.Token, Held: s.Pact.Held()},
	}
	for _, f := range p.managed.ownForks() {
		m.Forks = append(m.Forks, oldcopy.Fork{ID: f.Id, Recovery: f.Recovery, Overrules: f.Overrules})
	}
	for _, other := range p.log.Members() {
		if other.ID != p.Self().Member {
			m.Others = append(m.Others, other.ID)
		}
	}
	return m
}

func (p *pair) stage() oldcopy.Stage {
	m := p.describe()
	return m.Stage()
}

// sideOf converts the answer of a member. The answer is nil if that member runs without --witness.
func (p *pair) sideOf(id uint64, s *peerspb.Side) *oldcopy.Side {
	return &oldcopy.Side{
		ID: id, Name: p.nameOf(id), Solo: s.GetSolo(), Lineage: lineage.Decode(s.GetLineage()), WithThird: s.GetWithThird(),
		Pact: oldcopy.LastPact{ID: s.GetPact(), Index: s.GetIndex(), Token: s.GetToken(), Held: s.GetHeld()},
	}
}

// decide judges the facts for the member as it is now, and stops the member if it is old.
func (p *pair) decide(ctx context.Context, f *oldcopy.Facts) oldcopy.Answer {
	f.Member = p.describe()
	f.Exempt = p.age.exemptPact()
	v := oldcopy.Judge(*f)
	f.Partner = nil       // the next step takes time
	f.Own = f.NewestOwn() // the next listing may fail
	if f.StartedWith != "" {
		p.age.noteVerdict(v)
		if v.Next != oldcopy.ReadOwn && v.Next != oldcopy.AskPartner {
			f.StartedWith = ""
		}
	}
	if v.Next == oldcopy.Stop {
		p.supersede(ctx, v)
	}
	return v
}

func (p *pair) supersede(ctx context.Context, v oldcopy.Answer) {
	note := &peerspb.Supersession{Why: v.Why, Revision: v.Revision, Lineage: v.Lineage.Encode()}
	for _, id := range v.Forks {
		noteFork(note, id)
	}
	p.superseded.Do(func() {
		own, _ := p.managed.state(context.WithoutCancel(ctx), nil) // the note also works without it
		p.managed.giveWay(note, own)
	})
}

// examine adds facts until the member is judged, and returns nil if it may serve. After an error the verdict names the failed step.
func (p *pair) examine(ctx context.Context, f *oldcopy.Facts) (v oldcopy.Answer, err error) {
	for err == nil {
		switch v = p.decide(ctx, f); v.Next {
		case oldcopy.Stop:
			err = errors.New(v.Why)
		case oldcopy.Serve:
			if v.Exempt != "" {
				p.age.with(func() { p.age.exempt, p.age.exemptAt = v.Exempt, time.Now() })
			}
			return v, p.overrule(ctx, v.End)
		case oldcopy.ReadOwn:
			f.Own, f.Current = oldcopy.Pact{}, false
			if f.Member.Pact.ID != "" {
				f.Own, err = p.witness().Look(ctx, f.Member.Pact.ID)
			}
		case oldcopy.List:
			f.Pacts, err = p.witness().Sample(ctx)
			f.Listed, f.Current = err == nil, false
		case oldcopy.ListAll:
			p.age.with(func() { f.Pacts = p.age.allPacts })
			f.Pacts, err = p.witness().All(ctx, f.Pacts)
			f.Listed, f.Complete, f.Current = err == nil, err == nil, false
			p.age.with(func() { p.age.allPacts = f.Pacts })
		case oldcopy.CatchUp:
			_, err = p.store.Linearizable(ctx)
			f.Current = err == nil
		case oldcopy.AskPartner:
			f.Partner, err = p.askPartner(ctx, f.Member.Pact.Partner)
		}
	}
	return v, err
}

// examineWhileServing is examine for a member that cannot wait for the answer. If that member is presumed old, it has witnessTimeout to
// prove the opposite, and then stops.
func (p *pair) examineWhileServing(ctx context.Context, f *oldcopy.Facts) (oldcopy.Answer, error) {
	attempt, cancel := context.WithTimeout(ctx, witnessTimeout)
	defer cancel()
	for failures := 1; ; failures++ {
		v, err := p.examine(attempt, f)
		if v.Presumed != oldcopy.Stop {
			return v, err
		}
		if !wait.Sleep(attempt, claimBackoff.Pause(failures)) {
			if v = p.decide(ctx, f); v.Presumed == oldcopy.Stop && ctx.Err() == nil { // the partner may have returned meanwhile
				p.supersede(ctx, v)
			}
			return v, err
		}
	}
}

func (p *pair) overrule(ctx context.Context, pacts []string) error {
	for _, id := range pacts {
		if err := p.witness().Overrule(ctx, id); err != nil {
			return err
		}
	}
	return nil
}

func (p *pair) askPartner(ctx context.Context, id uint64) (*oldcopy.Side, error) {
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	other, err := p.look(ctx, id)
	if err != nil && !errors.Is(err, errNoWitness) {
		return nil, err
	}
	return p.sideOf(id, other), nil
}

// stopIfOlder stops an only voter if the other's answer shows that it is old, and reports whether it did. It does not wait for the witness.
func (p *pair) stopIfOlder(ctx context.Context, id uint64, other *peerspb.Side) bool {
	return p.decide(ctx, &oldcopy.Facts{Partner: p.sideOf(id, other)}).Next == oldcopy.Stop
}

// ageCheck is the state of the checks for an old copy in one run of a member. It is safe for concurrent use.
type ageCheck struct {
	mu sync.Mutex
	// facts has the questions that are open, and what the witness has answered so far. Buckets charge for each request.
	facts oldcopy.Facts
	// doubted is set while the partner must explain a use of the pact. The member gives no vote then, so two old copies elect no leader.
	doubted bool
	// presumed is the Presumed of the last attempt that failed.
	presumed oldcopy.Step
	// exempt is the last Answer.Exempt, and allPacts is the last result of Witness.All.
	exempt   string
	exemptAt time.Time
	allPacts []oldcopy.Pact
}

func (c *ageCheck) with(change func()) {
	c.mu.Lock()
	defer c.mu.Unlock()
	change()
}

// noteVerdict ends the check of Facts.StartedWith with the first verdict that has got past it.
func (c *ageCheck) noteVerdict(v oldcopy.Answer) {
	c.with(func() {
		switch v.Next {
		case oldcopy.ReadOwn, oldcopy.Stop:
		case oldcopy.AskPartner:
			c.doubted = c.facts.StartedWith != ""
		default:
			c.facts.StartedWith, c.doubted = "", false
		}
	})
}

// exemptPact returns Facts.Exempt. The minute covers a witness that fails between two reads. It must end, or a member that can no longer list
// would miss a recovery of its partner.
func (c *ageCheck) exemptPact() (pact string) {
	c.with(func() {
		if time.Since(c.exemptAt) < time.Minute {
			pact = c.exempt
		}
	})
	return pact
}

func (c *ageCheck) mayVote() (may bool) {
	c.with(func() { may = !c.doubted })
	return may
}

func (p *pair) tune(o *raft.Options) {
	asked := o.MayVote
	o.MayVote = func() bool { return asked() && p.age.mayVote() }
}

// beginAgeCheck notes which questions the start has raised.
func (p *pair) beginAgeCheck(s raft.PairState) {
	f := oldcopy.Facts{Starting: p.forcing != nil || s.Voting}
	if p.forcing == nil && !s.Solo() && p.isPair() {
		f.StartedWith = s.Pact.ID
	}
	p.age.with(func() { p.age.facts = f })
}

// checkAgeBeforeServing makes a first, brief attempt, and leaves the rest to watchAge. But a member that is presumed old waits here.
func (p *pair) checkAgeBeforeServing(ctx context.Context, s raft.PairState) {
	brief, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	switch {
	case p.forcing != nil: // the records can be judged only once the fork is noted
	case !s.Solo(): // the listing needs a linearizable read, and so a leader. Only the member's own pact can be read now
		var f oldcopy.Facts
		if p.age.with(func() { f.StartedWith = p.age.facts.StartedWith }); f.StartedWith != "" {
			_, _ = p.examine(brief, &f)
			p.age.with(func() { p.age.facts.Own = f.Own })
		}
	default:
		if v, err := p.checkAge(brief); err != nil {
			p.repeatAgeCheck(ctx, v, func(last oldcopy.Answer) bool { return last.Presumed == oldcopy.Stop })
		}
	}
}

// watchAge repeats checkAge until that has decided.
func (p *pair) watchAge(ctx context.Context) error {
	p.repeatAgeCheck(ctx, oldcopy.Answer{}, func(oldcopy.Answer) bool { return true })
	return nil
}

// relistBackoff is the pause after a failed listing that only adds to what the member's own pact says.
var relistBackoff = wait.Backoff{First: 2 * time.Second, Max: 5 * time.Minute}

func (p *pair) repeatAgeCheck(ctx context.Context, v oldcopy.Answer, while func(last oldcopy.Answer) bool) {
	for warned, failures := false, 1; while(v) && p.member.ended() == nil; failures++ {
		attempt, cancel := context.WithTimeout(ctx, witnessTimeout)
		var err error
		v, err = p.checkAge(attempt)
		cancel()
		if err == nil || ctx.Err() != nil {
			return
		}
		p.age.with(func() { p.age.presumed = v.Presumed })
		pause := claimBackoff.Max
		if v.Presumed == oldcopy.Serve { // nothing waits for the answer
			pause = relistBackoff.Pause(failures)
		}
		switch v.Next {
		case oldcopy.AskPartner:
			pause = busyInterval // an election waits for the answer
		case oldcopy.ReadOwn, oldcopy.List, oldcopy.ListAll:
			if !warned {
				p.logger.Warn("the witness cannot say yet whether this server runs on an old copy of its disk", "witness", p.place.String(), "error", err)
				warned = true
			}
		}
		wait.Sleep(ctx, pause)
	}
}

// checkAge returns nil once the checks of the start have passed. After an error it keeps what the witness has answered, for the next call.
func (p *pair) checkAge(ctx context.Context) (oldcopy.Answer, error) {
	var f oldcopy.Facts
	if p.age.with(func() { f = p.age.facts }); !f.Starting && f.StartedWith == "" {
		return oldcopy.Answer{Next: oldcopy.Serve}, nil
	}
	if p.awaitForceDone(ctx); ctx.Err() != nil {
		return oldcopy.Answer{}, ctx.Err()
	}
	v, err := p.examine(ctx, &f)
	p.age.with(func() {
		switch known := &p.age.facts; {
		case err == nil:
			*known = oldcopy.Facts{}
		case f.Listed:
			known.Own, known.Pacts, known.Listed, known.Complete = f.Own, f.Pacts, true, f.Complete
		case f.Own.ID != "":
			known.Own = f.Own
		}
	})
	return v, err
}

// checkAgeForPact keeps an old copy from making a pact, which would hide its age. A pair whose pact is in force does not lose its
// failover to a witness that cannot be listed.
func (p *pair) checkAgeForPact(ctx context.Context) (err error) {
	var presumed oldcopy.Step
	if p.age.with(func() { presumed = p.age.presumed }); presumed != oldcopy.Serve {
		_, err = p.checkAge(ctx)
	}
	return err
}

package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/disk"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/oldcopy"
	"github.com/keelson-io/keelson/internal/cluster/witness"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
)

const (
	// witnessTimeout limits one attempt to the witness.
	witnessTimeout = 10 * time.Second
	// startTimeout is how long a start waits for a witness or a partner that hangs.
	startTimeout = time.Second
	// lookInterval is the time between two looks at a witness that works. Buckets charge for each request.
	lookInterval = 10 * time.Second
	// proofInterval is how often such a look also writes. A share may be full, and credentials may have lost that right.
	proofInterval = time.Minute
	// reserveDelay is how long a member in its disk's reserve leaves the claim to its partner, which may have more room.
	reserveDelay = 5 * time.Second
	// maxToEnd limits the pacts that wait for their last record.
	maxToEnd = 16
)

// claimBackoff is the pause between two claims. Each one syncs a file.
var claimBackoff = wait.Backoff{First: 200 * time.Millisecond, Max: 2 * time.Second}

// CheckWitness keeps a server without data from starting with a place that proves unfit. A server with data must serve, and reports
// the place instead. A place that does not answer is no reason to stop either: no pact is made or claimed without a proof.
func CheckWitness(ctx context.Context, place *witness.Place, dirs datadir.Dirs) error {
	raftDir, _ := dirs.FindRaftDir() // the start reports the error
	if raft.HasPact(raftDir) {
		return nil // a missing directory is now more likely a share that is not mounted
	}
	ctx, cancel := context.WithTimeout(ctx, witnessTimeout)
	defer cancel()
	brief, cancelBrief := context.WithTimeout(ctx, startTimeout)
	defer cancelBrief()
	_ = place.Make(brief)                                                 // the proof fails then, and the member reports that
	if _, err := os.Stat(datadir.Database.In(dirs.DataDir)); err == nil { // a restored store has no Raft log yet
		return nil
	}
	err := witness.Probe(brief, place)
	if err == nil {
		err = witness.NewFitness(place).Renew(ctx)
	}
	if errors.Is(err, witness.ErrUnfit) {
		return fmt.Errorf("--witness %s cannot be used: %w", place, err)
	}
	return nil
}

func (p *pair) witness() witness.Witness {
	return witness.Witness{Place: p.place, Cluster: p.Self().Cluster, Name: p.flags.Name, Stage: p.stage()}
}

// started runs before the member serves. It returns a Transition if this member is superseded.
func (p *pair) started(ctx context.Context) error {
	p.began = time.Now()
	s := p.side()
	// A recovery has left the old partner behind, which may still hold the pact or have won it. Only the end of the pact stops that
	// partner. The witness may have been unreachable during the recovery, so each later start ends the pact too.
	recovering := p.forcing != nil && p.forcing.recovery
	if s.Pact.ID != "" && (recovering || p.recoveredWithout(s.Pact.Partner)) {
		p.endLater(oldPact{Memory: oldcopy.Memory{ID: s.Pact.ID}, recovered: true})
	}
	p.beginAgeCheck(s)
	var asking sync.WaitGroup
	asking.Go(func() { _ = p.managed.started(ctx) }) // the member has ended if it fails
	asking.Go(func() { p.checkAgeBeforeServing(ctx, s) })
	brief, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	if p.isPair() && s.Solo() && s.Pact.Partner != 0 {
		asking.Go(func() { _ = p.checkPact(brief, s, p.examine) }) // watchWitness tries again
		if other, err := p.look(brief, s.Pact.Partner); err == nil && p.wentAlone(s) {
			p.stopIfOlder(brief, s.Pact.Partner, other)
		}
	}
	asking.Wait()
	return cmp.Or(p.member.ended(), ctx.Err())
}

// recoveredWithout reports whether a recovery of this history has removed a member.
func (p *pair) recoveredWithout(id uint64) bool {
	return slices.ContainsFunc(p.managed.ownForks(), func(f *peerspb.Fork) bool {
		return f.Recovery && slices.ContainsFunc(f.Removals, func(r *peerspb.Removal) bool { return r.Member == id })
	})
}

// wentAlone reports whether this member is the only voter, and the partner of its pact is still a member.
func (p *pair) wentAlone(s raft.PairState) bool { return s.Solo() && p.log.Configured(s.Pact.Partner) }

// takeOver claims the pact while the partner is lost. Nothing else may delay it.
func (p *pair) takeOver(ctx context.Context) error {
	var lostAt time.Time
	for failures := 0; ctx.Err() == nil; {
		s, changed := p.log.Pair().State()
		var retry <-chan time.Time
		var err error
		if s.Lost {
			if failures == 0 {
				lostAt = time.Now()
			}
			err = p.claim(ctx, s, lostAt)
			failures++
			retry = time.After(claimBackoff.Pause(failures))
		} else {
			failures = 0
		}
		p.note(func(f *pairFindings) { f.claim = err })
		select {
		case <-ctx.Done():
		case <-changed:
		case <-retry:
		}
	}
	return nil
}

var errOldData = errors.New("the witness says that this member's data is stale: a copy of its disk was put back, or the cluster was recovered without it")

// claim tries to win the pact, and then lets this member go on alone. Otherwise it returns the reason why the member must wait. A pact is
// won only once, so an unfit member must not claim: it would keep a healthy partner from taking over.
func (p *pair) claim(ctx context.Context, s raft.PairState, lostAt time.Time) error {
	failure := p.log.Failure()
	if errors.Is(failure, disk.ErrReserve) && time.Since(lostAt) >= reserveDelay {
		failure = nil // it can free space only if it goes on
	}
	switch unfit := p.unfitWith(failure); {
	case s.Pact.GivenUp != "":
		return errors.New(s.Pact.GivenUp)
	case !s.MayClaim():
		return errors.New("the two had not agreed on their witness yet")
	case unfit != "":
		return errors.New(unfit)
	case p.lostPact == s.Pact.ID:
		return p.lostBecause
	}
	ctx, cancel := context.WithTimeout(ctx, witnessTimeout)
	defer cancel()
	// A witness that lets two creations succeed would let both members win.
	if err := p.proof.Require(ctx); err != nil {
		return fmt.Errorf("it cannot use the witness either: %w", err)
	}
	// The token is on the disk before the claim is sent. So after a crash the member still recognizes its own win.
	token, err := p.log.Pair().Token(ctx, s.Pact.ID)
	if err != nil {
		return fmt.Errorf("it cannot note its claim: %w", err)
	}
	switch standing, err := p.witness().Claim(ctx, s.Pact.ID, token); {
	case err != nil:
		return fmt.Errorf("it cannot use the witness either: %w", err)
	case standing.WonBy(token):
		return p.log.Pair().Won(ctx, s.Pact.ID)
	case !standing.Known || !standing.Claimed:
		return fmt.Errorf("the witness %s lacks the pair's record: it was emptied or replaced, or its share is not mounted", p.place)
	case standing.Ended || standing.Spent() || standing.Claimant == p.flags.Name:
		// The pact was replaced, or this member has claimed it with a token that its disk does not have.
		p.lostBecause = errOldData
	default:
		p.lostBecause = fmt.Errorf("the witness says that %s has taken over, so this member may have missed writes", p.nameOf(s.Partner))
	}
	p.lostPact = s.Pact.ID
	return p.lostBecause
}

// beginPact creates the first record of p.nextPact. It keeps an unused pact, so that a partner that refuses does not fill the witness.
func (p *pair) beginPact(ctx context.Context) (err error) {
	ctx, cancel := context.WithTimeout(ctx, witnessTimeout)
	defer cancel()
	if p.nextPact != "" && p.proof.Unfit() == nil {
		if standing, err := p.witness().Look(ctx, p.nextPact); err != nil || standing.Open() {
			return err
		}
	}
	if err = p.proof.Renew(ctx); err == nil {
		w := p.witness()
		p.stageOfNextPact = w.Stage
		p.nextPact, err = w.Begin(ctx, p.outdated...)
	}
	return err
}

// findPact makes sure that the leader's new record is in this member's witness too. With two different witnesses, both members could win.
func (p *pair) findPact(ctx context.Context, pact string) error {
	standing, err := p.witness().Look(ctx, pact)
	if err != nil {
		return err
	}
	if !standing.Open() {
		return fmt.Errorf("its witness %s lacks the record that the leader has just made, so the two members do not use the same directory or bucket", p.place)
	}
	return p.proof.Renew(ctx)
}

func (p *pair) endLater(pacts ...oldPact) {
	p.note(func(f *pairFindings) { f.toEnd = lastOf(slices.Concat(f.toEnd, pacts), maxToEnd) })
	wait.Nudge(p.lookAgain)
}

// watchWitness makes sure that the witness would work if it were needed.
func (p *pair) watchWitness(ctx context.Context) error {
	examine := func(_ context.Context, f *oldcopy.Facts) (oldcopy.Answer, error) {
		return p.examineWhileServing(ctx, f) // it has its own time limit
	}
	var proved time.Time
	missed := time.Now() // the last time at which the witness may have been away
	for ctx.Err() == nil && p.member.ended() == nil {
		s, changed := p.log.Pair().State()
		attempt, cancel := context.WithTimeout(ctx, witnessTimeout)
		var err error
		if p.isPair() {
			err = cmp.Or(p.endPacts(attempt), p.checkPact(attempt, s, examine))
			testDue := s.Pact.ID == "" || p.proof.Unfit() != nil || time.Since(proved) > proofInterval
			if err == nil && testDue {
				err = p.proof.Renew(attempt)
				proved = time.Now()
			}
		}
		cancel()
		p.note(func(f *pairFindings) { f.witness = err })
		pause := lookInterval
		if err != nil {
			pause = claimBackoff.Max
			proved, missed = time.Time{}, time.Now()
		} else if p.wentAlone(s) && time.Since(missed) < lookInterval {
			pause = idleInterval // a recovered partner may have missed the witness too, and is about to end the pact
		}
		select {
		case <-ctx.Done():
		case <-changed:
		case <-p.lookAgain:
		case <-time.After(pause):
		}
	}
	return nil
}

func (p *pair) endPact(ctx context.Context, pact oldPact) error {
	if !pact.recovered {
		return p.witness().Replace(ctx, pact.Memory)
	}
	if p.awaitForceDone(ctx); ctx.Err() != nil { // the records must name the recovery, or they could pass for the partner's own past
		return ctx.Err()
	}
	return p.witness().Overrule(ctx, pact.ID)
}

func (p *pair) endPacts(ctx context.Context) error {
	for _, pact := range p.findings().toEnd {
		if err := p.endPact(ctx, pact); err != nil {
			return err
		}
		p.note(func(f *pairFindings) {
			f.toEnd = slices.DeleteFunc(slices.Clone(f.toEnd), func(x oldPact) bool { return x == pact })
		})
	}
	return nil
}

// checkPact reads the records of this member's pact, and stops an only voter that they show to be old.
//
// A member that is alone after a planned stop has never claimed its pact. An old copy of the partner's disk could then still win it. So
// checkPact also uses up an open pact of an only voter.
func (p *pair) checkPact(ctx context.Context, s raft.PairState, examine func(context.Context, *oldcopy.Facts) (oldcopy.Answer, error)) error {
	pact := s.Pact.ID
	if pact == "" {
		return nil
	}
	standing, err := p.witness().Look(ctx, pact)
	if err != nil {
		return err
	}
	p.note(func(f *pairFindings) {
		f.spent = pact
		if standing.Open() {
			f.spent = ""
		}
	})
	if _, err := examine(ctx, &oldcopy.Facts{Own: standing}); err != nil {
		return err
	}
	switch s = p.side(); {
	case s.Pact.ID != pact || !s.Solo():
	case standing.Open() && !s.Pact.Held(): // a member that has given its pact up must not win it
		_, err = p.witness().Spend(ctx, pact)
	case standing.Open():
		if token, failed := p.log.Pair().Token(ctx, pact); failed == nil { // a failing disk has conditions of its own
			_, err = p.witness().Claim(ctx, pact, token)
		}
	}
	return err
}

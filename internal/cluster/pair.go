package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster/oldcopy"
	"github.com/keelson-io/keelson/internal/cluster/witness"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/server/store"
)

// The files pair*.go decide when a member with --witness takes the steps of drivers/raft/PAIR.md. A pair runs five loops:
//
//   - takeOver claims the pact when the partner is lost.
//   - maintain gives a partner that has returned its vote, and makes new pacts.
//   - watchWitness tests the witness, ends old pacts, and reads the member's own.
//   - watchAge finishes the start's check for an old copy of the disk.
//   - report tells the operator.

// pair is what --witness adds to a managed cluster.
type pair struct {
	*replica
	links   *links
	member  member
	managed *manager

	place *witness.Place
	proof *witness.Fitness
	began time.Time
	age   ageCheck

	// stopping is set once this member has begun a planned stop.
	stopping   atomic.Bool
	superseded wait.Once
	// lookAgain asks watchWitness for a look.
	lookAgain chan struct{}

	// Only maintain uses these fields.
	nextPact string           // has its first record, and nobody holds it
	outdated []oldcopy.Memory // pacts that the next new one replaces
	// stageOfNextPact is what the record of nextPact names.
	stageOfNextPact oldcopy.Stage
	// A partner has caught up if it has reached goal, a recent commit index. goal is 0 while no partner catches up.
	goal      uint64
	goalSetAt time.Time

	// Only takeOver uses these fields. They keep it from claiming a pact that it cannot win.
	lostPact    string
	lostBecause error

	foundMu sync.Mutex
	found   pairFindings
}

// pairFindings is what the goroutines of a pair tell each other.
type pairFindings struct {
	// witness, pact and claim say why the last look at the witness, the last new pact and the last claim have failed.
	witness, pact, claim error
	// promotion says why a partner that is connected does not vote.
	promotion error
	// spent is a pact that the witness does not have as open.
	spent string
	// toEnd has the pacts that lack their last record.
	toEnd []oldPact
	// unshared is a pact of this member that the partner lacks.
	unshared string
}

// oldPact is a pact that is replaced, with the token of one member. With recovered it is ended whoever has won it.
type oldPact struct {
	oldcopy.Memory
	recovered bool
}

func newPair(c *Cluster, place *witness.Place) *pair {
	return &pair{
		replica: c.replica, links: c.links, member: c, managed: c.manager,
		place: place, proof: witness.NewFitness(place), lookAgain: make(chan struct{}, 1),
	}
}

func (p *pair) launch(spawn func(store.Task)) {
	for _, task := range []store.Task{p.takeOver, p.maintain, p.watchWitness, p.watchAge, p.report} {
		spawn(task)
	}
}

func (p *pair) note(change func(*pairFindings)) {
	p.foundMu.Lock()
	defer p.foundMu.Unlock()
	change(&p.found)
}

func (p *pair) findings() (f pairFindings) {
	p.note(func(now *pairFindings) { f = *now })
	return f
}

func (p *pair) side() raft.PairState {
	s, _ := p.log.Pair().State()
	return s
}

// maintain promotes a partner that has returned, and makes a pact whenever the two have none that is open.
func (p *pair) maintain(ctx context.Context) error {
	for ctx.Err() == nil && p.member.ended() == nil {
		s, changed := p.log.Pair().State()
		_, term, leading, moved := p.log.Leader()
		pause := idleInterval
		if s.Partner == 0 && p.nextPact != "" {
			p.dropNextPact()
		}
		var unpromoted, unagreed error
		switch {
		case s.Solo() && leading:
			for _, id := range p.absent(p.store.Index()) {
				pause = busyInterval
				unpromoted = p.promotePartner(ctx, id)
			}
		case s.Partner != 0 && !s.Lost:
			if unagreed = p.agree(ctx, term, s); unagreed != nil {
				changed = nil // the attempt itself may have changed the state
				if p.findings().pact == nil {
					pause = busyInterval
				}
			}
		}
		p.note(func(f *pairFindings) {
			f.promotion = unpromoted
			f.pact = unagreed
		})
		select {
		case <-ctx.Done():
		case <-changed:
		case <-moved:
		case <-time.After(pause):
		}
	}
	return nil
}

// promotePartner gives a partner that has returned its vote back. From then on each commit needs the partner, so it must be fit, and must
// have caught up. The partner's answer may also show that this member is an old copy, which then stops.
func (p *pair) promotePartner(ctx context.Context, id uint64) error {
	if p.links.Conn(id) == nil {
		p.goal = 0
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	switch other, err := p.look(ctx, id); {
	case errors.Is(err, errNoWitness):
	case err != nil:
		return err
	default:
		if stopped := p.stopIfOlder(ctx, id, other); stopped || other.Solo {
			return fmt.Errorf("%s has also taken over", p.nameOf(id))
		}
		if other.Unfit != "" {
			return fmt.Errorf("%s is not fit: %s", p.nameOf(id), other.Unfit)
		}
	}
	s, err := p.log.Status(ctx)
	if err != nil {
		return err
	}
	if p.goal == 0 || time.Since(p.goalSetAt) > catchUpTime {
		p.goal = s.Commit
		p.goalSetAt = time.Now()
	}
	if progress := s.Progress[id]; progress.Match < p.goal || !progress.Active {
		return fmt.Errorf("%s is catching up", p.nameOf(id))
	}
	p.goal = 0
	if err = p.member.configureWith(ctx, id); err == nil {
		p.logger.Info("the partner has caught up, and votes", "name", p.nameOf(id))
	}
	return err
}

// agree compares the pacts of the two members. The leader makes a new one if need be.
func (p *pair) agree(ctx context.Context, term uint64, s raft.PairState) error {
	ctx, cancel := p.withinTerm(ctx, term)
	defer cancel()
	other, err := p.look(ctx, s.Partner)
	shared := other.GetHeld() && other.GetPact() == s.Pact.ID
	if err == nil || errors.Is(err, errNoWitness) {
		p.note(func(f *pairFindings) {
			f.unshared = s.Pact.ID
			if shared {
				f.unshared = ""
			}
		})
	}
	if _, now, leading, _ := p.log.Leader(); err != nil || !leading || now != term {
		return err
	}
	// A partner with a token has tried to claim the pact. That claim may still reach the witness, and use the pact up.
	if partnerMayClaim := other.Token != ""; p.protects(s) && !partnerMayClaim {
		return nil
	}
	return p.renew(ctx, term, s, other)
}

// renew makes a new pact, by the steps of "Making a pact" in drivers/raft/PAIR.md. The partner forgets its old pact before the leader takes
// the new one, and gets the new one last. So wherever a crash interrupts the steps, the two never hold different pacts, which both could
// win.
func (p *pair) renew(ctx context.Context, term uint64, s raft.PairState, other *peerspb.Side) error {
	for _, old := range []oldcopy.Memory{{ID: s.Pact.ID, Token: s.Pact.Token}, {ID: other.Pact, Token: other.Token}} {
		if witness.CheckPact(old.ID) == nil && !slices.Contains(p.outdated, old) {
			p.outdated = lastOf(append(p.outdated, old), maxToEnd)
		}
	}
	if other.Unfit != "" {
		return fmt.Errorf("%s is not fit: %s", p.nameOf(s.Partner), other.Unfit)
	}
	if err := p.checkAgeForPact(ctx); err != nil {
		return err
	}
	if slices.ContainsFunc(p.findings().toEnd, func(x oldPact) bool { return x.recovered }) {
		if err := p.endPacts(ctx); err != nil { // a restart finds that pact only until the new one replaces it
			return err
		}
	}
	if err := p.beginPact(ctx); err != nil {
		return err
	}
	r := &peerspb.PactRequest{Pact: p.nextPact, Term: term}
	released, err := callPartner(p, s.Partner, func(c peerspb.PairClient) (*peerspb.Ticket, error) { return c.Release(ctx, r) })
	if err != nil {
		return err
	}
	// A third member can come and go before maintain notices it, and so can the partner.
	if now, named := p.stage(), p.stageOfNextPact; now.Changes != named.Changes || now.Index != named.Index {
		p.dropNextPact()
		return errors.New("the members have changed while the pair was agreeing on its witness")
	}
	p.nextPact = ""
	r.Ticket = released.Ticket
	if r.Index, err = p.log.Pair().Bind(ctx, raft.Round{ID: r.Pact, Term: term, Partner: s.Partner}); err != nil {
		return err
	}
	for _, old := range p.outdated {
		p.endLater(oldPact{Memory: old})
	}
	p.outdated = nil
	if _, err := callPartner(p, s.Partner, func(c peerspb.PairClient) (*peerspb.Side, error) { return c.Accept(ctx, r) }); err != nil {
		return err
	}
	p.logger.Info("the pair is healthy: either member can take over if the other fails", "pact", r.Pact)
	return nil
}

// dropNextPact gives up the unused pact. Its record is from an earlier pair, and would not show the next pair to an old copy.
func (p *pair) dropNextPact() {
	p.endLater(oldPact{Memory: oldcopy.Memory{ID: p.nextPact}})
	p.nextPact = ""
}

// withinTerm returns the context for one attempt to make a pact. It ends with the term, so that a call to a failed partner delays nothing.
func (p *pair) withinTerm(ctx context.Context, term uint64) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithTimeout(ctx, 2*witnessTimeout)
	go func() {
		for ctx.Err() == nil {
			_, now, _, moved := p.log.Leader()
			if now != term {
				cancel()
			}
			select {
			case <-moved:
			case <-ctx.Done():
			}
		}
	}()
	return ctx, cancel
}

// protects reports whether both members hold an open pact in a fit place, as far as this one knows.
func (p *pair) protects(s raft.PairState) bool {
	f := p.findings()
	unclaimed := s.Pact.Token == "" && f.spent != s.Pact.ID
	partnerHolds := f.unshared != s.Pact.ID
	return s.MayClaim() && unclaimed && partnerHolds && p.proof.Unfit() == nil
}

// awaitCounted waits until a starting member votes, and then a little for its pact. Whoever restarts the two in turn waits for that.
func (p *pair) awaitCounted(ctx context.Context) bool {
	for since := time.Now(); ; {
		s := p.side()
		if leader, _, _, _ := p.log.Leader(); leader == 0 || !s.Voting {
			since = time.Now()
		} else if _, err := p.store.Linearizable(ctx); err == nil && s == p.side() { // the read brings the member up to date
			if s.Partner == 0 || p.protects(s) || p.findings().witness != nil || time.Since(since) > helloTimeout {
				return true
			}
		}
		if !wait.Sleep(ctx, p.flags.Heartbeat()/2) {
			return false
		}
	}
}

var errNoWitness = errors.New("it runs without --witness")

// callPartner makes one call, and names the partner in its error.
func callPartner[T any](p *pair, id uint64, call func(peerspb.PairClient) (*T, error)) (answer *T, _ error) {
	conn, err := p.links.connections().Conn(id)
	if err == nil {
		answer, err = call(peerspb.NewPairClient(conn))
	}
	switch {
	case status.Code(err) == codes.Unimplemented:
		return nil, fmt.Errorf("%s: %w", p.nameOf(id), errNoWitness)
	case err != nil:
		return nil, fmt.Errorf("%s: %w", p.nameOf(id), plainError(err))
	}
	return answer, nil
}

func (p *pair) look(ctx context.Context, id uint64) (*peerspb.Side, error) {
	return callPartner(p, id, func(c peerspb.PairClient) (*peerspb.Side, error) { return c.Look(ctx, new(peerspb.LookRequest)) })
}

// unfit says why this member must not be the one that goes on, or returns "".
func (p *pair) unfit() string { return p.unfitWith(p.log.Failure()) }

// unfitWith is unfit, for a given failure of the disk.
func (p *pair) unfitWith(err error) string {
	switch {
	case p.stopping.Load():
		return "it is stopping"
	case err != nil:
		return "its disk fails: " + err.Error()
	case p.stalled():
		return "its disk hangs"
	case p.Corrupt(p.store.Index()):
		return "a CORRUPT alarm names it"
	case p.managed.role() == unlisted:
		return "the cluster does not list it"
	}
	return ""
}

// handOver makes the partner the only voter before a planned stop, so that the partner goes on without a pause and without the witness. It
// first waits for a partner that has just returned, or is still catching up.
func (p *pair) handOver(ctx context.Context) {
	p.stopping.Store(true)
	ctx, cancel := context.WithTimeout(ctx, store.StopTime+p.leaderTimeout()) // after a cut the two need an election first
	defer cancel()
	for asked := false; ; asked = true {
		s := p.side()
		partner := s.Partner
		if absent := p.absent(p.store.Index()); s.Solo() && len(absent) > 0 {
			partner = absent[0]
		}
		back := p.links.justCalled(partner)
		// A lost partner is asked too: it may be back, and a claim of this member would keep it waiting.
		isAway := !asked && !back && p.links.Conn(partner) == nil
		if partner == 0 || isAway {
			return
		}
		asking, cancel := context.WithTimeout(ctx, p.flags.Election())
		other, err := p.look(asking, partner)
		cancel()
		switch {
		case err != nil && back && !errors.Is(err, errNoWitness): // the next connection may work
		case err != nil:
			p.logger.Warn("the partner cannot take over before this member's stop", "error", err)
			return
		case other.Unfit != "" || other.Solo:
			return
		case !s.Solo():
			p.member.resign(ctx)
			_, err = callPartner(p, partner, func(c peerspb.PairClient) (*peerspb.Side, error) { return c.Leave(ctx, new(peerspb.LookRequest)) })
		}
		if !wait.Sleep(ctx, p.flags.Heartbeat()/10) {
			p.logger.Warn("the partner has not taken over before this member's stop", "error", cmp.Or(err, ctx.Err()))
			return
		}
	}
}

// pairService answers the partner.
type pairService struct {
	peerspb.UnimplementedPairServer
	p *pair
}

// Look implements peerspb.PairServer.
func (x pairService) Look(ctx context.Context, _ *peerspb.LookRequest) (*peerspb.Side, error) {
	s := x.p.side()
	side := &peerspb.Side{Pact: s.Pact.ID, Index: s.Pact.Index, Held: s.Pact.Held(), Token: s.Pact.Token, Solo: s.Solo(), Unfit: x.p.unfit()}
	side.WithThird = s.Pact.ID != "" && s.Pact.Partner != peer.From(ctx)
	if side.Solo {
		side.Lineage = x.p.store.Index().Lineage().Encode()
	}
	return side, nil
}

func roundOf(ctx context.Context, r *peerspb.PactRequest) raft.Round {
	return raft.Round{ID: r.Pact, Term: r.Term, Partner: peer.From(ctx)}
}

// Release implements peerspb.PairServer.
func (x pairService) Release(ctx context.Context, r *peerspb.PactRequest) (*peerspb.Ticket, error) {
	if err := x.p.checkAgeForPact(ctx); err != nil {
		return nil, err
	}
	if err := x.p.findPact(ctx, r.Pact); err != nil {
		return nil, err
	}
	ticket, err := x.p.log.Pair().Release(ctx, roundOf(ctx, r))
	return &peerspb.Ticket{Ticket: ticket}, err
}

// Accept implements peerspb.PairServer.
func (x pairService) Accept(ctx context.Context, r *peerspb.PactRequest) (*peerspb.Side, error) {
	if err := x.p.log.Pair().Accept(ctx, roundOf(ctx, r), r.Index, r.Ticket); err != nil {
		return nil, err
	}
	return x.Look(ctx, nil)
}

// Leave implements peerspb.PairServer.
func (x pairService) Leave(ctx context.Context, _ *peerspb.LookRequest) (*peerspb.Side, error) {
	p := x.p
	if why := p.unfit(); why != "" {
		return nil, errors.New(why)
	}
	// The lock keeps configure from seeing the change between its look at the voters and its own change.
	err := p.member.whileConfiguring(ctx, func() error {
		ctx, cancel := context.WithTimeout(ctx, p.flags.Election()/2)
		defer cancel()
		if _, err := p.store.Linearizable(ctx); err != nil { // a new leader drops changes until it has committed an entry
			return err
		}
		_, changed := p.log.Pair().State()
		if err := p.log.Pair().Demote(ctx, peer.From(ctx)); err != nil {
			return err
		}
		select {
		case <-changed:
		case <-ctx.Done():
		}
		return ctx.Err()
	})
	if err != nil {
		return nil, err
	}
	return x.Look(ctx, nil)
}

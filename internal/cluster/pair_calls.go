package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/node/store"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/peer"
)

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

package cluster

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	"github.com/keelson-io/keelson/drivers/raft"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/node/cluster/witness"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
)

// This file implements P9: a member does not go on in silence if the witness shows that its data are old. pair_later.go has P10.

// firstPact is what a member knows of the pact with which it has started.
type firstPact struct {
	// id is set before Raft's tasks start. It is empty if the member had no pact, or was alone.
	id string
	// used is set while the witness says that somebody else has used the pact. explained is set once that needs no check any more.
	used      atomic.Pointer[witness.Standing]
	explained atomic.Bool
}

func (p *pair) tune(o *raft.Options) {
	p.kind.tune(o)
	asked := o.MayVote
	o.MayVote = func() bool { return asked() && (p.first.used.Load() == nil || p.first.explained.Load()) }
}

// watchFirstPact repeats checkAge until that has decided.
func (p *pair) watchFirstPact(ctx context.Context) error {
	for warned := false; p.member.ended() == nil; {
		errand, cancel := context.WithTimeout(ctx, witnessTimeout)
		err := p.checkAge(errand)
		cancel()
		if err != nil && p.first.explained.Load() && p.later.stages.Load() == nil && !warned && ctx.Err() == nil && p.member.ended() == nil {
			p.logger.Warn("the witness cannot say yet whether this server runs on an old copy of its disk", "witness", p.place.String(), "error", err)
			warned = true
		}
		pause := claimBackoff.Max
		if p.first.used.Load() != nil && !p.first.explained.Load() {
			pause = busyInterval // only the partner is asked, and an election waits for its answer
		}
		if err == nil || !wait.Sleep(ctx, pause) {
			break
		}
	}
	return nil
}

// checkAge returns nil once neither P9 nor P10 stops this member.
func (p *pair) checkAge(ctx context.Context) error {
	if err := p.checkFirstPact(ctx); err != nil {
		return err
	}
	return p.checkLaterPairs(ctx)
}

var errOldPact = errors.New("the witness says that both members have old data")

// checkFirstPact returns nil once the pact of the start is known to hide no writes. It stops this member if the pact may hide some.
func (p *pair) checkFirstPact(ctx context.Context) error {
	if p.first.explained.Load() {
		return nil
	}
	err := p.explainFirstPact(ctx)
	if err == nil {
		p.first.explained.Store(true)
	}
	return err
}

func (p *pair) explainFirstPact(ctx context.Context) error {
	matters := func(s raft.PairState) bool {
		return p.first.id != "" && s.Pact.ID == p.first.id && s.Voters <= 2 && p.log.Configured(s.Pact.Partner)
	}
	if !matters(p.side()) {
		return nil
	}
	used := p.first.used.Load()
	if used == nil {
		standing, err := p.witness().Look(ctx, p.first.id)
		if err != nil || !usedWithout(standing, p.side()) {
			return err
		}
		used = &standing
		p.first.used.Store(used)
	}
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	other, err := p.look(ctx, p.side().Pact.Partner)
	switch s := p.side(); {
	case errors.Is(err, errNoWitness), !matters(s), !usedWithout(*used, s):
		return nil
	case err != nil:
		return err
	case other.Solo, other.Pact == "", other.Index > s.Pact.Index, used.WonBy(other.Token):
		return nil
	case other.Held && !s.Pact.Held(): // this member may have caught up since, so it is for the partner to stop
		return nil
	}
	why := fmt.Sprintf("%v: an old copy of a disk was put back, and only the newer disk has all writes%s", errOldPact, describeClaim(*used))
	p.supersedeWith(ctx, &peerspb.Supersession{Why: why, Revision: used.At.Reached()})
	return errOldPact
}

// describeClaim returns a sentence for the end of a message, or "".
func describeClaim(s witness.Standing) string {
	if !s.At.Known || s.Spent() {
		return ""
	}
	return fmt.Sprintf(". %s took over after revision %d", s.Claimant, s.At.Tally.Revision)
}

// usedWithout reports whether the witness shows a use of a member's pact that the member does not know of. A member that has given its
// pact up, or is alone, may have seen it spent. Only a recovery, or a leader whose pair has forgotten the pact, ends it.
func usedWithout(standing witness.Standing, s raft.PairState) bool {
	stranger := standing.Token != "" && !standing.Spent() && standing.Token != s.Pact.Token
	return standing.Known && (stranger || !s.Solo() && (standing.Ended || s.Pact.Held() && standing.Spent()))
}

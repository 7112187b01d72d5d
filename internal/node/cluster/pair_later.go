package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/keelson-io/keelson/internal/node/cluster/witness"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/storage/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file implements P10: a member stops if the witness has records of a pair that came after its data.

var (
	errBeforePair = errors.New("this member runs on an old copy of its disk, and its cluster has been a pair since")
	errBeforeFork = errors.New("this member's data is from before a recovery or a forced start of its cluster")
)

func (p *pair) stageOf(ix *mvcc.Index) witness.Stage {
	added, removed := len(ix.Members())+len(ix.RemovedMembers()), len(ix.RemovedMembers())
	s := witness.Stage{At: ix.Lineage().Point(), Revision: ix.Rev, Changes: added + removed}
	for _, f := range p.managed.ownForks() {
		s.Forks = append(s.Forks, f.Id)
	}
	return s
}

// laterPairs is the state of P10 in one run of a member.
type laterPairs struct {
	// due is set from the start until the check has passed.
	due atomic.Bool
	// stages is set once the witness has been read.
	stages atomic.Pointer[[]witness.Stage]
}

// checkLaterPairs returns nil once no later pair is known to exist. It stops this member if one does.
func (p *pair) checkLaterPairs(ctx context.Context) error {
	if !p.later.due.Load() {
		return nil
	}
	if p.awaitForceDone(ctx); ctx.Err() != nil {
		return ctx.Err()
	}
	if p.later.stages.Load() == nil {
		stages, err := p.readStages(ctx)
		if err != nil {
			return err
		}
		p.later.stages.Store(&stages)
	}
	err := p.judgeStages(ctx, *p.later.stages.Load())
	if err == nil {
		p.later.due.Store(false)
	}
	return err
}

// judgeStages reads the index after the witness. So the index has all that a record of its own history can name.
func (p *pair) judgeStages(ctx context.Context, stages []witness.Stage) error {
	if len(stages) == 0 {
		return nil
	}
	ix, err := p.store.Linearizable(ctx)
	if err != nil {
		return err
	}
	own := p.stageOf(ix)
	later, wasPair := laterStages(ix.Lineage(), own, stages)
	// A member that has joined a former pair cannot tell whether that pair's last pact has ended. It leaves the decision to the others.
	if s := p.side(); len(later) == 0 || wasPair && s.Pact.ID == "" && !s.Solo() {
		return p.endOverruled(ctx, ix.Lineage(), stages)
	}
	note := new(peerspb.Supersession)
	for _, s := range later {
		note.Revision = max(note.Revision, s.Revision)
		for _, id := range s.Forks {
			if !slices.Contains(own.Forks, id) {
				noteFork(note, id)
			}
		}
	}
	cause := errBeforePair
	if len(note.Forks) > 0 {
		cause = errBeforeFork
	}
	note.Why = fmt.Sprintf("%v: the witness says that the cluster has reached revision %d or more", cause, note.Revision)
	p.supersedeWith(ctx, note)
	return cause
}

// endOverruled ends the pacts of the histories that would give way to a recovery of this one (H2). Their members may never reach it.
func (p *pair) endOverruled(ctx context.Context, l *lineage.Lineage, stages []witness.Stage) error {
	for _, s := range stages {
		if s.Unended != "" && l.Related(s.At) && s.At.Restored == l.Restored && overrules(p.managed.ownForks(), s.Forks) {
			if err := p.endPact(ctx, oldPact{id: s.Unended, recovered: true}); err != nil {
				return err
			}
		}
	}
	return nil
}

// overrules reports whether our history has a recovery that the other lacks, and has or has given up all forks of the other.
func overrules(ours []*peerspb.Fork, theirs []uint64) bool {
	var recovered bool
	var known []uint64
	for _, f := range ours {
		recovered = recovered || f.Recovery && !slices.Contains(theirs, f.Id)
		known = append(append(known, f.Id), f.Overrules...)
	}
	return recovered && !slices.ContainsFunc(theirs, func(id uint64) bool { return !slices.Contains(known, id) })
}

// fork notes a forced start even if it removes nobody. P10 would otherwise stop the next start.
func (p *pair) fork(ctx context.Context, removeOthers func() error) error {
	if err := p.addPlaceholder(ctx); err != nil {
		return err
	}
	return p.kind.fork(ctx, removeOthers)
}

// readStages returns none if this member's last pact has not ended. A later pair would have ended it.
func (p *pair) readStages(ctx context.Context) ([]witness.Stage, error) {
	w, last := p.witness(), p.side().Pact.ID
	if last != "" {
		if standing, err := w.Look(ctx, last); err != nil || standing.Known && !standing.Ended {
			return nil, err
		}
	}
	return w.Stages(ctx, last)
}

// laterStages returns the stages that came after a store's own. It also reports whether any came before.
func laterStages(l *lineage.Lineage, own witness.Stage, stages []witness.Stage) (later []witness.Stage, earlier bool) {
	for _, s := range stages {
		lacksFork := slices.ContainsFunc(lastOf(own.Forks, 1), func(id uint64) bool { return !slices.Contains(s.Forks, id) })
		switch {
		case !l.Related(s.At): // a new store can have the same cluster ID
		case s.At.Restored < l.Restored, lacksFork: // the operator has left that history
		case lineage.GuessRaised(s.Revision, own.Revision): // the same, if the note of the fork is missing
		case s.Changes > own.Changes, l.Judge(s.At).Lost():
			later = append(later, s)
		default:
			earlier = true
		}
	}
	return later, earlier
}

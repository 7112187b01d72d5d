package cluster

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/keelson-io/keelson/internal/node/cluster/witness"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/storage/lineage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file implements P10: a member stops if the witness has records of a pair that came after its data.

var errBeforePair = errors.New("this member runs on an old copy of its disk, from before its cluster became a pair")

func (p *pair) stageOf(ix *mvcc.Index) witness.Stage {
	added, removed := len(ix.Members())+len(ix.RemovedMembers()), len(ix.RemovedMembers())
	s := witness.Stage{At: ix.Lineage().Point(), Revision: ix.Rev, Changes: added + removed}
	for _, f := range p.managed.ownForks() {
		s.Forks = append(s.Forks, f.Id)
	}
	return s
}

// checkUnpaired reads the witness before the index. So the index has all that a record of its own history can name.
func (p *pair) checkUnpaired(ctx context.Context) error {
	if p.first.stages.Load() == nil {
		stages, err := p.readStages(ctx)
		if err != nil {
			return err
		}
		p.first.stages.Store(&stages)
	}
	stages := *p.first.stages.Load()
	if len(stages) == 0 {
		return nil
	}
	ix, err := p.store.Linearizable(ctx)
	if err != nil {
		return err
	}
	reached, wasPair := laterPair(ix.Lineage(), p.stageOf(ix), stages)
	// A member that has joined a former pair cannot tell whether that pair's last pact has ended. It leaves the decision to the others.
	if s := p.side(); reached == 0 || wasPair && s.Pact.ID == "" && !s.Solo() {
		return nil
	}
	why := fmt.Sprintf("%v: the witness says that the pair has reached revision %d or more", errBeforePair, reached)
	p.supersedeWith(ctx, &peerspb.Supersession{Why: why, Revision: reached})
	return errBeforePair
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

// laterPair returns the highest revision of the stages that came after a store's own, or 0. It also reports whether any came before.
func laterPair(l *lineage.Lineage, own witness.Stage, stages []witness.Stage) (reached int64, earlier bool) {
	for _, s := range stages {
		revision := max(s.Revision, s.At.Reached())
		lacksFork := slices.ContainsFunc(lastOf(own.Forks, 1), func(id uint64) bool { return !slices.Contains(s.Forks, id) })
		switch {
		case !l.Related(s.At): // a new store can have the same cluster ID
		case s.At.Restored < l.Restored, lacksFork: // the operator has left that history
		case lineage.GuessRaised(revision, own.Revision): // the same, by a member without others, which notes no fork
		case s.Changes > own.Changes, l.Judge(s.At).Lost():
			reached = max(reached, revision)
		default:
			earlier = true
		}
	}
	return reached, earlier
}

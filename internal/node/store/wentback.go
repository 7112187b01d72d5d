package store

import (
	"context"
	"encoding/json"
	"errors"
	"slices"

	"github.com/keelson-io/keelson/internal/node/raise"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file connects package raise to a store.

// guarded implements raise.Store.
type guarded struct{ s *Store }

func (g guarded) Index() *mvcc.Index { return g.s.Data.Index() }
func (g guarded) HasLeader() bool    { return g.s.Group.HasLeader() }

func (g guarded) Linearizable(ctx context.Context) (*mvcc.Index, error) {
	return g.s.Data.Linearizable(ctx)
}

// Copies also holds for an empty store that is about to become a standby.
func (g guarded) Copies() bool {
	record := g.Index().Standby()
	return record.Active() || record.Phase == 0 && g.s.opts.StandbyOf != nil
}

// SkipTerms leaves a relaxed store alone, because its term could not last beyond this run.
func (g guarded) SkipTerms(n uint64) {
	if r := g.s.raft; r != nil && g.s.opts.Relaxed == nil && g.s.leadingTerm() != 0 {
		r.RaiseTerm(r.Term() + n)
	}
}

func (g guarded) Bump(ctx context.Context, r *mvcc.Bump) error {
	request, _ := json.Marshal(r) // it has only numbers
	_, err := g.s.atLeader(ctx, bumpMethod, request)
	return err
}

func answerBump(ctx context.Context, data *sqllog.Store, request []byte) (response []byte, _ error) {
	r := new(mvcc.Bump)
	if err := json.Unmarshal(request, r); err != nil {
		return nil, err
	}
	_, err := data.Do(sqllog.WithCaller(ctx, mvcc.ServerItself), r, 0)
	return nil, err
}

// beforeRevision implements sqllog.Options.BeforeRevision.
func (s *Store) beforeRevision(ctx context.Context) error {
	if s.Guard.Clear() {
		return nil
	}
	limited, cancel := context.WithTimeout(ctx, s.Limits.Timeout)
	defer cancel()
	err := s.Guard.Settle(limited)
	if errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil {
		return sqllog.ErrTimeout
	}
	return err
}

// recall lists the continuous backup for the Guard.
func (c *continuous) recall(ctx context.Context) (raise.Evidence, error) {
	catalog, err := c.List(ctx)
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context, ix *mvcc.Index) (all []raise.History) {
		newer, older := c.Timelines(ctx, catalog, ix)
		for i, t := range slices.Concat(newer, older) {
			all = append(all, raise.History{
				Name: "timeline " + t.ID.String() + " of the backup", Revision: t.Reached.Revision, Lineage: t.Lineage, Outlasted: i >= len(newer),
			})
		}
		return all
	}, nil
}

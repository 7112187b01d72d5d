package store

import (
	"context"
	"encoding/json"
	"errors"
	"time"

	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file connects a Guard to its store.

// guarded implements Raisable.
type guarded struct{ s *Store }

func (g guarded) Index() *mvcc.Index { return g.s.Data.Index() }
func (g guarded) HasLeader() bool    { return g.s.Group.HasLeader() }
func (g guarded) Now() time.Time     { return g.s.opts.Machine.Now() }
func (g guarded) Copies() bool       { return g.s.relay != nil && g.s.relay.Copies() }

func (g guarded) Linearizable(ctx context.Context) (*mvcc.Index, error) {
	return g.s.Data.Linearizable(ctx)
}

// SkipTerms leaves a relaxed store alone, because its term could not last beyond this run.
func (g guarded) SkipTerms(n uint64) {
	if r := g.s.raft; r != nil && !g.s.Settings.Relaxed() && g.s.leadingTerm() != 0 {
		r.RaiseTerm(r.Term() + n)
	}
}

const bumpMethod = "/keelson.peer.v1.Peer/Bump"

func (g guarded) Bump(ctx context.Context, r *mvcc.Bump) error {
	request, _ := json.Marshal(r) // it has only numbers
	_, err := g.s.AtLeader(ctx, bumpMethod, request)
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
	limited, cancel := context.WithTimeout(ctx, s.Settings.RequestTimeout())
	defer cancel()
	err := s.Guard.Settle(limited)
	if errors.Is(err, context.DeadlineExceeded) && ctx.Err() == nil {
		return sqllog.ErrTimeout
	}
	return err
}

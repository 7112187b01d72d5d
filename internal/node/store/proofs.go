package store

import (
	"context"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Prover is a proof with its promise and its subject: the arguments of condition.List.Prove.
type Prover struct {
	Promise condition.Promise
	Subject string
	Run     condition.Proof
}

func (s *Store) ownProofs() []Prover {
	all := []Prover{{condition.Serves, "a commit", s.proveCommit}}
	switch {
	case s.raft != nil:
		all = append(all, Prover{condition.Failover, "the members", s.proveFailover})
	case s.equals.Database() != nil:
		all = append(all, Prover{condition.Failover, "the database", condition.Always(condition.NotShown, "that depends on the database")})
	default:
		all = append(all, Prover{condition.Failover, "the members", condition.Always(condition.NotSetUp, "it has one server")})
	}
	return append(all, s.fileProofs()...)
}

// proveCommit shows that this server is up to date with a majority. With full effort, a server that may append also commits an entry.
func (s *Store) proveCommit(ctx context.Context, effort condition.Effort) condition.Evidence {
	if found := s.checkStorage(ctx); found != nil {
		return condition.KeptUnless(found...)
	}
	if s.IsLearner() {
		if s.raft.Absence().Founding {
			return condition.KeptUnless(s.tooFewMembers()...)
		}
		return condition.Evidence{} // it takes no clients
	}
	err := drivers.ErrNoLeader
	if s.HasLeader() {
		err = s.LinearizableRead(ctx)
	}
	// A relaxed store syncs at its own pace, and notices a stall by itself.
	if err == nil && effort == condition.Full && !s.Settings.Relaxed() && !s.opts.Past && (s.raft == nil || s.raft.InCharge()) {
		_, err = s.Data.Do(ctx, new(mvcc.Barrier), 0)
		err = explainForOperator(err)
	}
	switch {
	case err == nil:
		return condition.KeptUnless()
	case ctx.Err() != nil:
		return condition.Evidence{State: condition.NotKnown, Text: "no commit was confirmed in time"}
	}
	if found := s.checkStorage(ctx); found != nil {
		return condition.KeptUnless(found...)
	}
	return condition.Evidence{State: condition.NotKnown, Text: "a test has failed: " + err.Error()}
}

// proveFailover begins with a commit, because only a write shows that each member's disk works.
func (s *Store) proveFailover(ctx context.Context, effort condition.Effort) condition.Evidence {
	if why := s.raft.Unprotected(); why != "" {
		return condition.Evidence{State: condition.NotSetUp, Text: why}
	}
	if away := s.checkMembers(ctx); away != nil {
		return condition.Evidence{State: condition.NotKnown, Text: away[0].Text} // the check has the condition
	}
	if e := s.proveCommit(ctx, effort); e.State != condition.Kept {
		return e
	}
	return s.raft.ProveFailover(ctx, effort)
}

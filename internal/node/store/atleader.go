package store

import (
	"context"
	"errors"

	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/sqllog"
)

// These methods change the log. Any server may call them, and a follower sends them to the leader.
const (
	swapTrustMethod   = "/keelson.peer.v1.Peer/SwapTrust"
	swapStandbyMethod = "/keelson.peer.v1.Peer/SwapStandby"
	bumpMethod        = "/keelson.peer.v1.Peer/Bump"
)

// LeadersPart returns what the leader does for such a method, or nil for any other method.
func LeadersPart(method string) func(_ context.Context, _ *sqllog.Store, request []byte) (response []byte, _ error) {
	switch method {
	case swapTrustMethod:
		return answerSwapTrust
	case swapStandbyMethod:
		return answerSwapStandby
	case bumpMethod:
		return answerBump
	}
	return nil
}

// atLeader runs a method where the log can be written, and waits until this server has the result. After an error the outcome is unknown.
func (s *Store) atLeader(ctx context.Context, method string, request []byte) (response []byte, _ error) {
	if s.raft == nil {
		return LeadersPart(method)(ctx, s.Data, request)
	}
	leader, err := s.raft.Leader(ctx)
	switch {
	case err != nil:
		return nil, err
	case leader == nil:
		return LeadersPart(method)(ctx, s.Data, request)
	}
	switch a, err := leader.Answer(ctx, method, request); {
	case err != nil:
		return nil, err
	case a.Err != nil:
		return nil, errors.New(status.Convert(a.Err).Message())
	default:
		return a.Response, s.Data.Await(ctx, a.Position)
	}
}

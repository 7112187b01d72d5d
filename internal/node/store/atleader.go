package store

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/sqllog"
)

// LeadersPart is what the leader does for a method that changes the log. Any server may call such a method through Store.AtLeader.
type LeadersPart func(_ context.Context, _ *sqllog.Store, request []byte) (response []byte, _ error)

// LeadersPart returns the leader's part of a method, or nil if neither the store nor an attachment has one.
func (s *Store) LeadersPart(method string) LeadersPart {
	if method == bumpMethod {
		return answerBump
	}
	for _, a := range s.attached {
		if part := a.AtLeader[method]; part != nil {
			return part
		}
	}
	return nil
}

// AtLeader runs a method where the log can be written, and waits until this server has the result. After an error the outcome is unknown.
func (s *Store) AtLeader(ctx context.Context, method string, request []byte) (response []byte, _ error) {
	part := s.LeadersPart(method)
	switch {
	case part == nil:
		return nil, fmt.Errorf("no attachment answers %s", method)
	case s.raft == nil:
		return part(ctx, s.Data, request)
	}
	leader, err := s.raft.Leader(ctx)
	switch {
	case err != nil:
		return nil, err
	case leader == nil:
		return part(ctx, s.Data, request)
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

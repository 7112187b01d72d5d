package standby

import (
	"cmp"
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Register adds the service keelson.v1.Standby. standby.proto documents its methods.
func (s *Standby) Register(g *grpc.Server) { standbypb.RegisterStandbyServer(g, service{Standby: s}) }

type service struct {
	*Standby
	standbypb.UnsafeStandbyServer
}

// refused returns the error of a request that has changed nothing.
func refused(err error) error { return status.Error(codes.FailedPrecondition, plain(err).Error()) }

func (s service) State(ctx context.Context, _ *standbypb.StateRequest) (_ *standbypb.StateResponse, err error) {
	ix, active := s.store.Index(), s.Active()
	if active {
		if ix, err = s.currentIndex(ctx); err != nil {
			return nil, err
		}
	}
	record := ix.Standby()
	resp := &standbypb.StateResponse{
		Phase: standbypb.Phase(record.Phase), InCharge: s.opts.InCharge(), Revision: wholeRevision(ix), Diverged: record.Diverged,
		UptimeMs: time.Since(s.started).Milliseconds(), Relaxed: s.opts.Relaxed, Id: record.ID, Settings: s.opts.Settings,
	}
	switch {
	case active && record.Phase == 0:
		resp.Phase = standbypb.Phase_PHASE_COPYING
	case record.Phase == mvcc.Cutting && record.Diverged != "": // the attempt has ended, and only its fence stays
		resp.Phase = standbypb.Phase_PHASE_FOLLOWING
	}
	if resp.Revision > 0 {
		resp.Keys = ix.Count(mvcc.Everything, resp.Revision)
	}
	if s.source == nil {
		if record.Active() {
			resp.SourceTrouble = errNoFlag.Error()
		}
		return resp, nil
	}
	resp.Source = s.opts.Source.Endpoints
	if last := s.source.last(); last.revision > 0 {
		resp.SourceRevision, resp.SourceAgeMs = last.revision, time.Since(last.at).Milliseconds()
	}
	if _, trouble := s.source.state(); trouble != nil && record.Phase != mvcc.Owner {
		resp.SourceTrouble = trouble.Error()
	}
	return resp, nil
}

func (s service) Passed(ctx context.Context, _ *standbypb.PassedRequest) (*standbypb.PassedResponse, error) {
	return s.passed.report(ctx), nil
}

// currentIndex reads the index linearizably. A server that is cut off must not report a phase that the others have left.
func (s service) currentIndex(ctx context.Context) (*mvcc.Index, error) {
	ix, err := s.store.Linearizable(ctx)
	if err != nil {
		return nil, status.Errorf(codes.Unavailable, "keelson: the standby cannot read its own state: %v", err)
	}
	return ix, nil
}

// admit returns the current index if this server is in charge of a standby.
func (s service) admit(ctx context.Context, needsSource bool) (*mvcc.Index, error) {
	ix, err := s.currentIndex(ctx)
	switch {
	case err != nil:
		return nil, err
	case ix.Standby().Phase == mvcc.Owner:
		return nil, refused(errors.New("the store has taken over already"))
	case !s.Active():
		return nil, refused(errors.New("the store is not a standby: start an empty one with --standby-of"))
	case !s.opts.InCharge():
		return nil, status.Error(codes.Unavailable, "keelson: another server of the standby is in charge")
	case needsSource && s.source == nil:
		return nil, refused(errNoFlag)
	}
	return ix, nil
}

func (s service) Survey(ctx context.Context, r *standbypb.SurveyRequest) (*standbypb.SurveyResponse, error) {
	ix, err := s.admit(ctx, !r.AcceptLoss)
	if err != nil {
		return nil, err
	}
	if r.AcceptLoss {
		resp := new(standbypb.SurveyResponse)
		if err := s.mayAcceptLoss(ctx, ix); err != nil {
			resp.Obstacles = []string{"The standby must not take over without its source: " + plain(err).Error() + "."}
		}
		return resp, nil
	}
	return s.survey(ctx, ix, r)
}

func (s service) Prove(ctx context.Context, _ *standbypb.ProveRequest) (*standbypb.ProveResponse, error) {
	if _, err := s.admit(ctx, true); err != nil {
		return nil, err
	}
	resp, err := s.prove(ctx)
	if err != nil {
		return nil, refused(err)
	}
	return resp, nil
}

const (
	// defaultPause is below the two seconds that kube-apiserver allows its check of the store.
	defaultPause = 1500 * time.Millisecond
	longestPause = time.Minute
)

func (s service) Cutover(ctx context.Context, r *standbypb.CutoverRequest) (*standbypb.CutoverResponse, error) {
	if r.MaxPauseMs < 0 || r.MaxPauseMs > longestPause.Milliseconds() {
		return nil, status.Errorf(codes.InvalidArgument, "the pause may take up to %v", longestPause)
	}
	if !s.cutting.TryLock() {
		return nil, refused(errors.New("another attempt at a cutover has not finished yet. Try again in a moment"))
	}
	defer s.cutting.Unlock()
	ix, err := s.admit(ctx, !r.AcceptLoss)
	if err != nil {
		return nil, err
	}
	if r.AcceptLoss {
		return s.acceptLoss(ctx, ix)
	}
	return s.cutover(ctx, cmp.Or(time.Duration(r.MaxPauseMs)*time.Millisecond, defaultPause))
}

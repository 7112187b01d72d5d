// Package cutover makes a standby the owner of its store. It is a client of the service keelson.v1.Standby, and neither prints nor
// parses flags.
//
// The servers see to it that at most one side takes writes. This package adds what no single server knows: whether all servers are fit
// to take over, and whether clients still use the source directly. It compares what the source has seen with what all servers of the
// standby have passed on.
//
// A run calls Cutover at most once, and never in a dry run or after a refusal. Its result names everything that it could not count or
// compare, and all that Options.IgnoreClients has overridden. It names an owner only if a server has said so.
//
// Runs may overlap. A run that was interrupted can be repeated.
package cutover

import (
	"cmp"
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
)

// DefaultMaxPause is the default of Options.MaxPause, and LongestPause is its limit.
const DefaultMaxPause, LongestPause = 1500 * time.Millisecond, time.Minute

// DefaultTimeout limits each short call if the dialer has no CommandTimeout.
const DefaultTimeout = 30 * time.Second

// Options configures a run.
type Options struct {
	// Dialer leads to at least one server of the standby. Its CommandTimeout does not limit the proof or the cutover.
	Dialer *etcdclient.Dialer
	// DryRun ends the run after the proof.
	DryRun bool
	// AcceptLoss takes the store over without the source. There is no search for clients and no proof then. The standby's conditions and
	// settings do not count either, because the source serves nobody.
	AcceptLoss bool
	// IgnoreClients goes on although clients use the source directly, or although a server that cannot be asked leaves that open. It
	// overrides no other refusal.
	IgnoreClients bool
	// MaxPause is the time after which the servers give the attempt up. 0 means DefaultMaxPause.
	MaxPause time.Duration
	// Confirm gets the plan before anything changes. Its error ends the run. It reports whether it has waited for a person. Optional.
	Confirm func(plan *Result) (asked bool, err error)
	// Progress is called before each long step. Optional.
	Progress func(step string)
}

type run struct {
	opts    Options
	result  *Result
	servers *servers
}

// Run makes the standby the owner, if nothing speaks against it. If it returns an error, it has changed nothing.
func Run(ctx context.Context, o Options) (*Result, error) {
	if o.MaxPause == 0 {
		o.MaxPause = DefaultMaxPause
	}
	s, err := newServers(o.Dialer)
	if err != nil {
		return nil, err
	}
	defer s.close()
	r := &run{opts: o, servers: s, result: &Result{
		Outcome: Possible, DryRun: o.DryRun, AcceptLoss: o.AcceptLoss, MaxPauseSeconds: o.MaxPause.Seconds(),
	}}
	if err := r.prepare(ctx); err != nil {
		return nil, err
	}
	if r.result.Outcome == Possible && !o.DryRun {
		r.cut(ctx)
	}
	return r.result, nil
}

// prepare does all steps that change nothing. The outcome stays Possible if the cutover may follow.
func (r *run) prepare(ctx context.Context) error {
	if err := r.check(ctx); err != nil || r.result.Outcome != Possible {
		return err
	}
	checked := time.Now()
	if !r.opts.AcceptLoss {
		if err := r.prove(ctx); err != nil || r.result.Outcome != Possible {
			return err
		}
	}
	if r.opts.DryRun {
		return nil
	}
	asked := false
	if r.opts.Confirm != nil {
		var err error
		if asked, err = r.opts.Confirm(r.result); err != nil {
			return err
		}
	}
	if asked || time.Since(checked) > Window { // a client may have come meanwhile
		return r.check(ctx)
	}
	return ctx.Err()
}

// check looks for all that speaks against a cutover, except for a difference in the data.
func (r *run) check(ctx context.Context) error {
	r.progress("looking for obstacles, and for clients of the source")
	return r.withServerInCharge(ctx, func(s *server) error {
		r.result.Source, r.result.Server = s.state.Source, s.name
		r.result.CopyRevision, r.result.Keys = s.state.Revision, s.state.Keys
		if r.opts.AcceptLoss {
			return r.checkLoss(ctx, s)
		}
		return r.survey(ctx, s)
	})
}

// judgeStandby refuses a standby that would not take over well, or would treat clients worse than the source's members do. The source stays
// fenced after a cutover, so clients that fail then have no way back.
func (r *run) judgeStandby(ctx context.Context, source []*standbypb.Settings) error {
	unfit, err := r.servers.unfit(ctx)
	worse, uncompared := compareSettings(source, r.servers.all)
	r.result.refuse(slices.Concat(unfit, worse)...)
	r.result.Uncompared = uncompared
	return err
}

// withServerInCharge calls step, unless the standby is the owner already. It tries again if another server has taken charge.
// A server's refusal ends up in the result.
func (r *run) withServerInCharge(ctx context.Context, step func(*server) error) error {
	const attempts = 3
	for attempt := 1; ; attempt++ {
		s, err := r.servers.find(ctx, !r.opts.AcceptLoss) // without --standby-of no server ends an attempt
		if err != nil {
			return err
		}
		if s.state.Phase == standbypb.Phase_PHASE_OWNER {
			r.result.Outcome, r.result.Source, r.result.Server = AlreadyOwner, s.state.Source, s.name
			if r.servers.rival != "" {
				r.result.refuse(r.servers.rival)
			}
			return nil
		}
		switch err := step(s); {
		case err == nil, ctx.Err() != nil:
			return ctx.Err()
		case status.Code(err) == codes.FailedPrecondition:
			r.result.refuse(message(err))
			return nil
		case status.Code(err) != codes.Unavailable, attempt == attempts, !wait.Sleep(ctx, pollInterval):
			return s.failure(err)
		}
	}
}

// checkLoss asks for the server's refusals beforehand, so that nobody is asked to accept a loss in vain.
func (r *run) checkLoss(ctx context.Context, inCharge *server) error {
	state := inCharge.state
	r.result.SourceRevision, r.result.SourceAgeSeconds = state.SourceRevision, milliseconds(state.SourceAgeMs).Seconds()
	r.result.SourceTrouble = cmp.Or(state.Diverged, state.SourceTrouble)
	ctx, cancel := context.WithTimeout(ctx, r.servers.timeout)
	defer cancel()
	survey, err := inCharge.Survey(ctx, &standbypb.SurveyRequest{AcceptLoss: true})
	if err != nil {
		return err
	}
	// The server in charge may be the only one that is cut off from the source. The writes that another server still passes on would be
	// lost.
	follows := func(s *server) bool { return s.state != nil && s.state.SourceTrouble == "" && state.Diverged == "" }
	if len(survey.Obstacles) > 0 {
		r.result.refuse(survey.Obstacles...)
	} else if other := r.servers.first(follows); other != nil {
		r.result.refuse("The server " + other.name + " still reaches the source, and passes writes to it. Fix the network of the other servers, or stop the source.")
	} else {
		r.result.Absent = r.servers.absent()
	}
	return nil
}

func (r *run) prove(ctx context.Context) error {
	r.progress("comparing all keys")
	return r.withServerInCharge(ctx, func(s *server) error {
		proof, err := s.Prove(ctx, new(standbypb.ProveRequest))
		if err == nil {
			r.result.Proof = &Match{Revision: proof.Revision, Keys: proof.Keys, Bytes: proof.Bytes}
		}
		return err
	})
}

// cut has no time limit of its own, because the server may repeat the proof. The connection's pings end a call to a dead server.
func (r *run) cut(ctx context.Context) {
	r.progress("cutting over")
	request := &standbypb.CutoverRequest{MaxPauseMs: max(r.opts.MaxPause.Milliseconds(), 1), AcceptLoss: r.opts.AcceptLoss}
	done, err := r.servers.inCharge().Cutover(ctx, request)
	switch status.Code(err) {
	case codes.OK:
		r.result.Outcome, r.result.Revision, r.result.Leases = Owner, done.Revision, done.Leases
		r.result.PauseSeconds = (time.Duration(done.PauseUs) * time.Microsecond).Seconds()
	case codes.Aborted:
		r.result.Outcome, r.result.Error = Aborted, message(err)
	default:
		// An interruption must not leave the caller in the dark about the owner.
		r.findOutcome(context.WithoutCancel(ctx), err)
	}
}

// settleTime is how long the source must stay the owner after a failed call. The server may not have begun the attempt yet.
const settleTime = 2 * time.Second

// findOutcome asks the servers who owns the store, after Cutover has failed with cause. The attempt goes on without its caller, so the
// error says nothing about that. Without a server's word the outcome is Unknown: after a wrong guess the operator would stop the owner.
func (r *run) findOutcome(ctx context.Context, cause error) {
	r.progress("finding out who owns the store")
	ctx, cancel := context.WithTimeout(ctx, r.opts.MaxPause+r.servers.timeout+settleTime)
	defer cancel()
	failed := time.Now()
	for {
		switch r.servers.phase(ctx) {
		case standbypb.Phase_PHASE_OWNER:
			r.result.Outcome, r.result.Error = Owner, message(cause)
			return
		case standbypb.Phase_PHASE_COPYING, standbypb.Phase_PHASE_FOLLOWING:
			if status.Code(cause) == codes.FailedPrecondition {
				r.result.refuse(message(cause))
				return
			}
			if time.Since(failed) >= settleTime {
				r.result.Outcome, r.result.Error = Aborted, message(cause)
				return
			}
		}
		if !wait.Sleep(ctx, pollInterval) {
			r.result.Outcome, r.result.Error = Unknown, message(cause)
			return
		}
	}
}

func (r *run) progress(step string) {
	if r.opts.Progress != nil {
		r.opts.Progress(step)
	}
}

func message(err error) string { return status.Convert(err).Message() }

func milliseconds(n int64) time.Duration { return time.Duration(n) * time.Millisecond }

package etcdv3

import (
	"context"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
)

// unarySteps lists what happens to a unary call, from gRPC to its handler. The response passes the same steps in reverse.
// A step that the options do not need is left out, so it costs nothing.
func (s *Server) unarySteps() (steps []step) {
	o := &s.opts
	add := func(next step, needed bool) {
		if needed {
			steps = append(steps, next)
		}
	}
	const always = true
	add(s.refuseOnLearner, o.Learner != nil)
	add(s.measure, always)
	add(s.requireLeader, s.mayLoseLeader())
	add(s.waitForData, o.AwaitData != nil)
	add(s.chargeShare, o.Share != nil)
	add(s.keepInBudget, o.Answers != nil)
	add(s.countClient, o.Usage != nil)
	add(s.limitRate, always)
	add(s.logSlow, always)
	add(s.noteStrangers, o.Mistakes != nil)
	add(s.waitForRoom, o.Answers != nil)
	add(s.relayToSource, o.Relay != nil)
	add(s.logAuthChange, always)
	add(s.refuseIfCorrupt, o.Corrupted != nil)
	add(s.reportFullDisk, o.Healthy != nil && !o.ForMembers)
	add(s.forwardToLeader, o.LeaderFinder != nil)
	// A follower does not get further with a write. The leader runs the whole list again for it, in Server.Answer.
	add(s.authorize, always)
	add(s.limitOtherGrowth, o.Share != nil)
	return steps
}

// A step refuses a call, answers it, or passes it on with unaryCall.next.
type step func(context.Context, *unaryCall) (response any, _ error)

// unaryCall is a request on its way through the steps.
type unaryCall struct {
	method  string
	req     any
	rest    []step // the steps that the call has not reached
	handler grpc.UnaryHandler
	// began is when the call came. A step that delays a call on purpose resets it, so that the server does not look slow.
	began time.Time
	// claim is set by waitForRoom, and released by keepInBudget.
	claim claim
}

// unary is gRPC's interceptor.
func (s *Server) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	c := &unaryCall{method: info.FullMethod, req: req, rest: s.steps, handler: handler, began: time.Now()}
	return c.next(ctx)
}

// next runs the remaining steps and the handler. A step may call it again, as forwardToLeader does when the leader changes.
func (c *unaryCall) next(ctx context.Context) (any, error) {
	rest := c.rest
	if len(rest) == 0 {
		return c.handler(ctx, c.req)
	}
	c.rest = rest[1:]
	resp, err := rest[0](ctx, c)
	c.rest = rest
	return resp, err
}

// refuseOnLearner comes first, because etcd does not count such a call in its metrics.
func (s *Server) refuseOnLearner(ctx context.Context, c *unaryCall) (any, error) {
	if s.learner() && !s.learnerServes(ctx, c.req) {
		return nil, rpctypes.ErrGRPCNotSupportedForLearner
	}
	return c.next(ctx)
}

// measure feeds etcd's metrics of calls.
func (s *Server) measure(ctx context.Context, c *unaryCall) (any, error) {
	version, err := clientVersion(ctx)
	if err != nil {
		return nil, err
	}
	s.opts.Observe.Started("unary", c.method, version)
	resp, err := c.next(ctx)
	s.opts.Observe.Handled("unary", c.method, err, time.Since(c.began))
	return resp, err
}

// requireLeader fails at once if the client would rather try another server than wait for an election.
func (s *Server) requireLeader(ctx context.Context, c *unaryCall) (any, error) {
	if s.opts.Cluster.Leader() == 0 && s.wantsLeader(ctx) {
		return nil, rpctypes.ErrGRPCNoLeader
	}
	return c.next(ctx)
}

// waitForData is Server.awaitData as a step.
func (s *Server) waitForData(ctx context.Context, c *unaryCall) (any, error) {
	if err := s.awaitData(ctx, c.method); err != nil {
		return nil, err
	}
	return c.next(ctx)
}

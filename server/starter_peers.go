package server

import (
	"cmp"
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/cluster"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/server/start"
)

// This file carries out the steps of a server that is not a member yet, or no longer: it asks its peers, joins them, or waits.

// pollBackoff is the pause between two attempts to found or join.
var pollBackoff = wait.Backoff{First: 100 * time.Millisecond, Max: 2 * time.Second}

// steadyPause is the pause of a server that waits for the operator, or for the members of --initial-cluster to agree.
const steadyPause = time.Second

// enterState is called before the server asks or waits. With --peers, a server that cannot run answers on the peer port from then on.
func (s *starter) enterState(ctx context.Context) error {
	f := &s.facts
	state := f.State()
	if state == s.state {
		return nil
	}
	s.leaveState()
	s.state, s.since = state, time.Now()
	switch state {
	case start.Member, start.Recovering:
		return nil
	case start.Beginning:
		if f.HasBackup { // the destination may hang
			s.waiting.Report("the server has no data, and looks for a backup")
		}
		return s.listen(ctx)
	}
	// The operator may now work on the files.
	f.Claimed = false
	_ = s.unlockWALDir() // nothing was written
	if f.TakesOrders() {
		datadir.VoidOrders(f.DataDir)
	}
	if err := s.loadOptions(); err != nil {
		return err
	}
	own, refusal := f.Introduce()
	err := s.openWaiter(ctx, own, status.Error(codes.Unavailable, refusal))
	if err == nil && state != start.Superseded && state != start.Misplaced {
		s.logger.Info("this server is not a member: asking the peers for a cluster", "has_old_data", state != start.Empty)
	}
	return err
}

// listen opens the peer port of a server that the gate may hold, so that it hears the members of an earlier store.
func (s *starter) listen(ctx context.Context) (err error) {
	f := &s.facts
	if !f.HasPeerPort {
		return nil
	}
	if err := s.loadFounders(ctx); err != nil {
		return err
	}
	if f.Others > 0 {
		return s.openWaiter(ctx, nil, errNoMember)
	}
	if s.waiter, err = cluster.OpenWaiter(ctx, *s.member, nil, errNoMember); err != nil { // a single server can run without that port
		s.logger.Warn("the peer port cannot be opened, so calls of an earlier cluster would go unnoticed", "error", err)
		f.HasPeerPort = false
	}
	return nil
}

var errNoMember = status.Error(codes.Unavailable, "the server is not a member of any cluster yet")

func (s *starter) leaveState() {
	s.closeWaiter()
	s.reported.Report()
	s.state, s.reasons = "", logging.LatestReminder{}
}

func (s *starter) openWaiter(ctx context.Context, own *peerspb.State, refusal error) error {
	return datastore.AwaitUnused(ctx, s.logger, "a peer URL's address", func() (err error) {
		s.waiter, err = cluster.OpenWaiter(ctx, *s.member, own, refusal)
		return err
	})
}

func (s *starter) closeWaiter() {
	if s.waiter != nil {
		s.waiter.Close()
		s.waiter = nil
	}
}

func (s *starter) askPeers(ctx context.Context) error {
	f := &s.facts
	if err := s.enterState(ctx); err != nil {
		return err
	}
	if s.waiter == nil { // a Recovering server
		f.Surveys = append(f.Surveys, cluster.AskPeers(ctx, *s.member, nil, nil))
		return nil
	}
	var end *peerspb.End
	if s.state == start.Damaged {
		end = f.Remains.End
	}
	f.Surveys = append(f.Surveys, cluster.AskPeers(ctx, *s.member, s.waiter.State(), end))
	f.Listened, f.Caller = s.waiter.Heard()
	f.Changed = end != nil && cluster.ListFiles(f.Dir.Dirs) != s.files
	return nil
}

func (s *starter) askToJoin(ctx context.Context, step start.Step) (err error) {
	f := &s.facts
	s.reported.Report()
	if f.Admission, err = s.waiter.AskToJoin(ctx, *s.member, step); err != nil || ctx.Err() != nil {
		return s.wait(ctx, cmp.Or(err, ctx.Err()))
	}
	if s.state == start.Damaged { // for the condition data_replaced
		if err := f.Dir.NoteDamage(s.opts.Machine.Now(), f.Ended.Evidence()); err != nil {
			return err
		}
	}
	if s.state != start.Empty {
		s.logger.Warn("the data of the removed member is set aside; you may delete it", "kept", datadir.MemberDir(f.DataDir)+datadir.AsideSuffix)
		if err := f.Dir.SetAside(); err != nil {
			return err
		}
	}
	f.Rejoined = f.Rejoined || f.Remains != nil
	f.Ended = start.Transition{}
	s.forget()
	s.waiting.Report("the server is joining its cluster")
	return s.restoreTarget().Clear(ctx)
}

func (s *starter) loadFounders(ctx context.Context) (err error) {
	if err = s.loadOptions(); err == nil && s.founders == nil {
		s.founders, err = cluster.Founders(ctx, s.member.Flags)
	}
	return err
}

func (s *starter) askFounders(ctx context.Context) error {
	f := &s.facts
	if err := cmp.Or(s.enterState(ctx), s.loadFounders(ctx)); err != nil {
		return err
	}
	f.Founders = new(*s.founders)
	f.Founders.Answers = cluster.AskMembers(ctx, s.member.Dialing, s.founders.Others)
	if s.waiter == nil {
		return nil
	}
	f.Listened, f.Caller = s.waiter.Heard()
	if !f.Founders.VacantMajority() {
		s.majoritySince = time.Time{}
		return nil
	}
	s.majoritySince = cmp.Or(s.majoritySince, time.Now())
	f.Founders.MajorityFor = time.Since(s.majoritySince)
	return nil
}

// wait reports why the server waits, sleeps, and answers the operator.
func (s *starter) wait(ctx context.Context, why error) error {
	if err := s.enterState(ctx); err != nil {
		return err
	}
	if gated, ok := errors.AsType[start.Gated](why); ok {
		return s.hold(ctx, gated.Why)
	}
	f, pause := &s.facts, steadyPause
	if ctx.Err() != nil {
		return ctx.Err()
	}
	if s.state == start.Empty || s.state == start.Former || s.state == start.Damaged {
		pause = pollBackoff.PollPause(time.Since(s.since))
	}
	s.explain(why)
	f.Heard = start.Heard{}
	if wait.Sleep(ctx, pause) && f.Dir != nil && f.TakesOrders() {
		s.takeOrder(ctx)
	}
	return nil
}

// explain publishes a reason to wait. The log omits what passes within seconds.
func (s *starter) explain(why error) {
	if c, ok := errors.AsType[condition.Condition](why); ok { // a condition logs itself
		s.reported.Report(c)
		s.waiting.ReportFor(c.Name, why.Error())
		return
	}
	s.reported.Report()
	if errors.As(why, new(selfmanage.SpareError)) {
		s.waiting.ReportSpare(why.Error())
	} else {
		s.waiting.Report(why.Error())
	}
	passing := errors.As(why, new(start.Transient)) && time.Since(s.since) < cluster.QuietTime
	if !passing && len(s.conditions.All()) == 0 && s.reasons.Due(why.Error()) {
		s.logger.Warn("this server is not a member, and waits", "reason", why.Error())
	}
}

func (s *starter) takeOrder(ctx context.Context) {
	f := &s.facts
	order := f.Dir.Obey(s.logger, func(order datadir.Order, _ bool) (string, error) {
		return f.Judge(order, cluster.AskPeers(ctx, *s.member, s.waiter.State(), nil))
	})
	switch {
	case order == datadir.NoOrder:
		return
	case s.state == start.Damaged:
		s.logger.Warn("the operator has accepted the loss of the damaged data")
	case order == datadir.Accept:
		s.logger.Warn("the operator has accepted the loss of this member's writes", "revision", f.Kept.Own.Revision)
	default:
		s.logger.Warn("the operator has ordered this member to recover the cluster, and discards the other history")
	}
	s.leaveState()
	s.waiting.Report("the server is starting")
	f.Kept = nil
	s.forget()
}

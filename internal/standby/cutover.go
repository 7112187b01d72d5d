package standby

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/lineage"
	"github.com/keelson-io/keelson/internal/protocol/quotapb"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// cutover makes one attempt to take the store over from its source. The caller holds s.cutting.
//
// The order of the steps keeps the two sides from both taking writes, wherever this server crashes:
//
//  1. It records Cutting. So the other servers know of the fence before it exists, and undo the attempt if this server stops.
//  2. It fences the source, and proves the fence at each voter.
//  3. It waits until the copy has the source's last revision.
//  4. It records Owner. That is a compare-and-swap, so it fails if another server has given the attempt up and may have lifted the fence.
func (s *Standby) cutover(ctx context.Context, maxPause time.Duration) (*standbypb.CutoverResponse, error) {
	x := s.inspect(ctx, s.store.Index())
	defer x.release()
	if len(x.obstacles) > 0 {
		return nil, status.Error(codes.FailedPrecondition, strings.Join(x.obstacles, " "))
	}
	// The watch cannot show every way in which the source may differ, so no cutover goes without a recent comparison of all keys.
	if at := s.proved.Load(); at == nil || time.Since(*at) > proofLasts {
		if _, err := s.prove(ctx); err != nil {
			return nil, refused(err)
		}
	}
	record := s.record()
	if record.Phase != mvcc.Following || record.Diverged != "" {
		return nil, refused(mvcc.ErrOutdated)
	}
	cutting := record
	cutting.Phase, cutting.Attempt, cutting.PauseMs = mvcc.Cutting, record.Attempt+1, maxPause.Milliseconds()
	// From here on the attempt ends in one of two ways, also if the operator's command is killed.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), maxPause+2*s.opts.Timeout)
	defer cancel()
	if err := s.opts.Swap(ctx, record, cutting); err != nil {
		return nil, err
	}
	began := time.Now()
	paused, cancel := context.WithTimeout(ctx, maxPause)
	defer cancel()
	m, err := s.takeOver(paused, x.members, cutting)
	if err == nil {
		err = s.recordOwner(ctx, paused, x.members[0].conn, m)
	}
	if err != nil {
		if paused.Err() != nil {
			err = fmt.Errorf("the pause has reached its limit of %v at this step: %w", maxPause, err)
		}
		if err := s.settle(ctx, cutting, plain(err)); err != nil {
			return nil, err
		}
	}
	resp := &standbypb.CutoverResponse{Revision: m.After, Leases: int64(len(m.Leases)), PauseUs: time.Since(began).Microseconds()}
	s.opts.Logger.Info("this store has taken over from its source", "revision", resp.Revision, "leases", resp.Leases, "pause", time.Since(began))
	return resp, nil
}

// settle gives an attempt up. It returns nil if that comes too late, because the store has become the owner. A commit that has timed out
// may still take effect, so only the record tells the outcome.
func (s *Standby) settle(ctx context.Context, cutting mvcc.Standby, why error) error {
	s.giveUp(ctx, cutting, why)
	ix, err := s.store.Linearizable(ctx)
	if err != nil {
		return status.Errorf(codes.Unknown, "%v. The standby cannot tell the outcome yet: %v", why, err)
	}
	switch now := ix.Standby(); {
	case now == cutting:
		return status.Errorf(codes.Unknown, "%v. The standby has not recorded the outcome yet", why)
	case now.Phase == mvcc.Owner && now.Attempt == cutting.Attempt:
		return nil
	}
	return status.Error(codes.Aborted, why.Error())
}

// takeOver fences the source, and returns the request that makes this store the owner. That request has the source's last revision, its
// compact revision, its leases and its quotas.
func (s *Standby) takeOver(ctx context.Context, voters []member, cutting mvcc.Standby) (*mvcc.Mirror, error) {
	leader := voters[0]
	if err := setFence(ctx, leader.conn, pb.AlarmRequest_ACTIVATE, cutting.Fence()); err != nil {
		return nil, fmt.Errorf("fence the source: %w", err)
	}
	// A listed alarm does not show that each member has applied it. A member that still took writes would acknowledge what the copy never
	// gets.
	var probes errgroup.Group
	for _, m := range voters {
		probes.Go(func() error {
			return step(fmt.Sprintf("prove the fence at the member %q", m.name), proveFence(ctx, m.conn))
		})
	}
	if err := probes.Wait(); err != nil {
		return nil, err
	}
	// The source stands still now, and each member has applied all that came before the fence.
	owner := cutting
	owner.Phase, owner.PauseMs = mvcc.Owner, 0
	m := &mvcc.Mirror{Expect: cutting, AllLeases: true, Next: &owner}
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() (err error) {
		if m.After, err = s.catchUp(ctx, leader.conn); err == nil {
			m.Compact, err = compactionOf(ctx, leader.conn, s.store.Index())
		}
		return step("catch up", err)
	})
	g.Go(func() (err error) {
		m.Leases, err = allLeases(ctx, leader.conn)
		return step("take over the leases", err)
	})
	// Two standbys may have fenced the source at once, and must not both take over. A user may have been added since the inspection.
	g.Go(func() error { return step("check the source", refuseAlarms(ctx, leader.conn, cutting)) })
	g.Go(func() error { return step("check the source", refuseUsers(ctx, leader.conn)) })
	if leader.about.Product == productKeelson {
		g.Go(func() (err error) {
			m.Quotas, err = quotasOf(ctx, leader.conn)
			return step("take over the quotas", err)
		})
	}
	return m, g.Wait()
}

// step adds the name of a step to an error. It returns nil for nil.
func step(name string, err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%s: %w", name, err)
}

// allLeases looks up the known leases too, because an ID may have been granted again with another TTL. Each lease gets its whole TTL, as
// after a change of the leader. So no lease ends early, although the fenced source still acknowledges renewals.
func allLeases(ctx context.Context, conn *etcdclient.Conn) ([]mvcc.Lease, error) {
	ids, err := listLeases(ctx, conn)
	if err != nil {
		return nil, err
	}
	leases, err := lookUp(ctx, conn, ids)
	if err == nil && len(leases) != len(ids) {
		err = errors.New("a lease expired or was revoked despite the fence")
	}
	return leases, err
}

func quotasOf(ctx context.Context, conn *etcdclient.Conn) (quotas []mvcc.Quota, _ error) {
	resp, err := quotapb.NewQuotaClient(conn).List(ctx, &quotapb.QuotaListRequest{Children: 1, KnowsExact: true})
	for _, q := range resp.GetQuotas() {
		l := q.GetLimits()
		quotas = append(quotas, mvcc.Quota{
			Prefix: string(l.GetPrefix()), Each: l.GetEach(), Exact: l.GetExact(), Bytes: l.GetBytes(), Keys: l.GetKeys(), WriteRate: l.GetWriteRate(),
		})
	}
	return quotas, err
}

// Postgres may lose the commit that records Owner, as in a failover. The log then looks like one whose server has stopped before that
// commit. A server would give the attempt up, and lift the fence, although the store has taken writes as the owner. So the source must
// remember the difference. It does by a second fence, the seal, which has the number of the next attempt. No server lifts a fence that
// its record does not know.

// sealed returns the record whose fence is the seal of an attempt.
func sealed(cutting mvcc.Standby) mvcc.Standby {
	next := *following(cutting)
	next.Attempt++
	return next
}

// recordOwner commits the request of takeOver. The pause limits everything that can still be taken back. A seal is taken back only if the
// commit certainly has not happened. After any other failure the source stays fenced, and an operator decides.
func (s *Standby) recordOwner(ctx, paused context.Context, source *etcdclient.Conn, m *mvcc.Mirror) error {
	if !s.opts.MayLoseCommits {
		return step("record the cutover", s.commit(paused, m))
	}
	seal := sealed(m.Expect)
	// Once the record counts the seal as an attempt, undoAttempts lifts it whenever it arrives.
	takeBack := func() {
		recorded := s.trySwap(ctx, m.Expect, seal)
		if !recorded { // another server may have given the attempt up
			s.trySwap(ctx, *following(m.Expect), seal)
		}
	}
	if err := setFence(paused, source, pb.AlarmRequest_ACTIVATE, seal.Fence()); err != nil {
		takeBack() // no commit was sent
		return step("seal the fence", err)
	}
	switch err := s.commit(ctx, m); {
	case errors.Is(err, mvcc.ErrOutdated): // another server has given the attempt up first
		takeBack()
		return step("record the cutover", err)
	case err != nil:
		return fmt.Errorf("record the cutover: %w. The source stays fenced, and keelson status has the remedy", err)
	}
	return nil
}

// judgeAlarms is like alarms.foreign. But a seal is normal while its attempt runs, so judgeAlarms waits for the end of that attempt.
func (s *Standby) judgeAlarms(ctx context.Context, a alarms) error {
	for {
		changed := s.recorded.next()
		record := s.record()
		err := a.foreign(record)
		switch {
		case !errors.Is(err, errLostAttempt):
			return err
		case record.Phase == mvcc.Owner: // the attempt has succeeded, and its seal stays
			return nil
		case record.Phase != mvcc.Cutting || record.Diverged != "":
			return err
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return err
		}
	}
}

// acceptLoss takes over from a source that is lost, with the last copy that was finished. A copy that was still loading could lack keys.
// The caller holds s.cutting.
func (s *Standby) acceptLoss(ctx context.Context, ix *mvcc.Index) (*standbypb.CutoverResponse, error) {
	record := ix.Standby()
	if err := s.mayAcceptLoss(ctx, ix); err != nil {
		return nil, refused(err)
	}
	seen := s.highestSeen(ctx)
	if record.Phase == mvcc.Copying {
		if err := s.returnToWhole(ctx, record, seen); err != nil {
			return nil, err
		}
		record = s.record()
	}
	// Clients have seen revisions of the source that the copy lacks. If the owner used those again for other writes, a client's cache would
	// stay wrong unnoticed. So the revision is raised above them, and all clients list again.
	kept := s.store.Index().Rev
	raise := lineage.FirstRevision(lineage.CauseRestored, max(kept, seen), s.opts.Machine.Now()) - kept
	// The fence needs an attempt of its own. A server with an older record may still lift those of the earlier attempts.
	owner := mvcc.Standby{Phase: mvcc.Owner, ID: record.ID, Attempt: min(record.Attempt, math.MaxUint16-1) + 1, Source: record.Source, Unfenced: true}
	if err := s.commit(ctx, &mvcc.Mirror{Expect: record, Raise: raise, Next: &owner}); err != nil {
		return nil, err
	}
	now := s.store.Index()
	s.opts.Logger.Warn("this store has taken over without its source", "copied_revision", wholeRevision(ix), "revision", now.Compact)
	return &standbypb.CutoverResponse{Revision: now.Compact, Leases: int64(len(now.Metadata().Leases))}, nil
}

// mayAcceptLoss returns why acceptLoss is refused, or nil. It changes nothing.
func (s *Standby) mayAcceptLoss(ctx context.Context, ix *mvcc.Index) error {
	if wholeRevision(ix) == 0 {
		return errors.New("the standby has no complete copy. Restore a backup of the source instead")
	}
	return s.checkLost(ctx, ix.Standby())
}

// checkLost returns an error if the source is still the better store, or if a third store is. One endpoint that says so is enough.
func (s *Standby) checkLost(ctx context.Context, record mvcc.Standby) error {
	if s.source == nil {
		return nil
	}
	verdicts := make([]error, len(s.source.endpoints))
	var wg sync.WaitGroup
	for i, e := range s.source.endpoints {
		wg.Go(func() {
			if _, verdicts[i] = s.source.greet(ctx, e, record.Source); verdicts[i] != nil {
				return
			}
			ctx, cancel := context.WithTimeout(ctx, checkTimeout)
			defer cancel()
			verdicts[i] = unlessWritable(ctx, e.conn, refuseAlarms(ctx, e.conn, record))
		})
	}
	wg.Wait()
	// A source that still takes writes would become a second owner, unless the new owner can fence it.
	for _, err := range verdicts {
		switch {
		case errors.Is(err, errOtherOwner):
			return fmt.Errorf("%w. %s", err, s.unusablePlan(err))
		case errors.Is(err, errAuth), errors.Is(err, errRelaxed):
			return fmt.Errorf("the source still runs, and cannot be fenced. Stop it first, or fix this: %w", err)
		case err == nil && record.Diverged == "":
			return errors.New("the source responds, so no write needs to be lost. Run keelson cutover without --accept-loss")
		}
	}
	return ctx.Err() // the end of the call does not show that the source is lost
}

// returnToWhole undoes the part of a copy that has been written. It writes the old values as new versions, at revisions that the source
// cannot have reached. It first stops the copy for good, so a crash leaves a store in which only this function goes on.
func (s *Standby) returnToWhole(ctx context.Context, record mvcc.Standby, seen int64) error {
	stopped := record
	stopped.Diverged, stopped.Seen = "keelson cutover --accept-loss has begun, and must be run again", seen
	if err := s.opts.Swap(ctx, record, stopped); err != nil {
		return err
	}
	ix := s.store.Index()
	w := s.newWriter(ix, nil)
	revision := lineage.FirstRevision(lineage.CauseRestored, max(ix.Rev, seen), s.opts.Machine.Now())
	for key, now := range ix.Scan(mvcc.Everything, ix.Rev) { // a copy deletes keys only when it becomes whole
		if now.Main <= record.Whole {
			continue
		}
		revision++
		c := mvcc.Event{Key: key, Version: mvcc.Version{Main: revision}}
		if old := ix.Get(key, record.Whole); old != nil {
			values, err := s.store.Values(ctx, []int64{old.Position})
			if err != nil {
				return err
			}
			c.Value, c.Create, c.Count, c.Lease = values[0], now.Create, now.Count+1, old.Lease
		}
		if err := w.add(ctx, c); err != nil {
			return err
		}
	}
	return w.flush(ctx)
}

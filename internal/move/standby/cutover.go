package standby

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/etcdclient"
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

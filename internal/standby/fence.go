package standby

import (
	"cmp"
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// setFence raises or lifts the fence with a mark. A fence is the alarm CORRUPT, whose member ID names a standby and one of its attempts.
func setFence(ctx context.Context, conn *etcdclient.Conn, action pb.AlarmRequest_AlarmAction, mark uint64) error {
	_, err := pb.NewMaintenanceClient(conn).Alarm(ctx, &pb.AlarmRequest{Action: action, Alarm: pb.AlarmType_CORRUPT, MemberID: mark})
	return err
}

// alarms are those of a source. corrupt has the member IDs of its CORRUPT alarms.
type alarms struct {
	corrupt []uint64
	noSpace bool
}

func alarmsAt(ctx context.Context, conn *etcdclient.Conn) (all alarms, _ error) {
	resp, err := pb.NewMaintenanceClient(conn).Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_GET})
	for _, a := range resp.GetAlarms() {
		if a.Alarm == pb.AlarmType_CORRUPT {
			all.corrupt = append(all.corrupt, a.MemberID)
		}
		all.noSpace = all.noSpace || a.Alarm == pb.AlarmType_NOSPACE
	}
	return all, err
}

const (
	errOtherOwner  refusal = "the source is fenced by another standby, so another store may own its data"
	errLostAttempt refusal = "the source is fenced by a cutover that this standby has forgotten, so it may have been the owner already"
	errWhoseFence  refusal = "the source has an alarm that may be another store's fence, and the standby cannot read its own state"
	errSelf        refusal = "this store itself responds there"
	errCorrupt     refusal = "the source has the alarm CORRUPT, so its members may have different data"
)

// foreign returns an error if there is a CORRUPT alarm that is no fence of the record's attempts. Such a source must get no calls, because
// another store may have taken writes since, and its reads would be stale.
func (a alarms) foreign(record mvcc.Standby) (err error) {
	for _, mark := range a.corrupt {
		switch attempt, own := record.AttemptOf(mark); {
		case !own && mvcc.IsFence(mark):
			return errOtherOwner
		case !own:
			err = errCorrupt
		case attempt > record.Attempt, record.Diverged != "":
			// The log has lost its end, or the copy has stopped. The attempt may have succeeded without a trace in this record.
			err = errLostAttempt
		}
	}
	return err
}

// refuseAlarms is like alarms.foreign, for the alarms that the source has now.
func refuseAlarms(ctx context.Context, conn *etcdclient.Conn, record mvcc.Standby) error {
	a, err := alarmsAt(ctx, conn)
	return cmp.Or(err, a.foreign(record))
}

// unlessWritable returns why, unless that is errCorrupt and the member takes writes. Keelson goes on without a member that has the alarm.
func unlessWritable(ctx context.Context, conn *etcdclient.Conn, why error) error {
	if !errors.Is(why, errCorrupt) {
		return why
	}
	if writable, err := takesWrites(ctx, conn); writable || err != nil {
		return err
	}
	return why
}

// takesWrites sends a write that changes nothing. A listed alarm proves less: etcd 3.5 forgets it when NOSPACE is disarmed.
func takesWrites(ctx context.Context, conn *etcdclient.Conn) (bool, error) {
	never := &pb.Compare{Key: probeKey, Target: pb.Compare_VERSION, Result: pb.Compare_LESS, TargetUnion: &pb.Compare_Version{Version: 0}}
	write := &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: probeKey}}}
	_, err := pb.NewKVClient(conn).Txn(ctx, &pb.TxnRequest{Compare: []*pb.Compare{never}, Success: []*pb.RequestOp{write}})
	if isFenced(err) {
		return false, nil
	}
	return err == nil, err
}

// proveFence returns nil only if a member refuses a write because of a fence.
func proveFence(ctx context.Context, conn *etcdclient.Conn) error {
	writable, err := takesWrites(ctx, conn)
	if writable {
		return errors.New("it still takes writes")
	}
	return err
}

// overdueAfter is how long beyond its pause an attempt is left to its own server.
const overdueAfter = 500 * time.Millisecond

// undoAttempts gives up an attempt whose server has stopped, and lifts the fences of attempts that were given up. Without it a crash during
// a cutover would leave both sides refusing writes. Every server runs it. The search for fences never ends, because a delayed request to
// raise one may arrive at any later time.
func (s *Standby) undoAttempts(ctx context.Context) {
	var searched, since time.Time
	var last, cleared mvcc.Standby
	for changed := s.recorded.next(); pause(ctx, tick, changed); {
		changed = s.recorded.next()
		record := s.record()
		if record != last {
			last, since = record, time.Now()
		}
		// A diverged record in the phase Cutting may have lost its cutover, as after a recovery. Its fence must stay.
		running := record.Phase == mvcc.Cutting && record.Diverged == ""
		overdue := time.Since(since) > time.Duration(record.PauseMs)*time.Millisecond+overdueAfter
		switch {
		case !running:
		case overdue:
			s.giveUp(ctx, record, errors.New("it has outlasted its pause"))
		case s.opts.InCharge() && s.cutting.TryLock(): // the lock is free, so the server in charge does not make this attempt
			s.giveUp(ctx, record, errors.New("its server has stopped, or is no longer in charge"))
			s.cutting.Unlock()
		}
		mayHaveFences := record.Attempt > 0 && record.Phase != mvcc.Cutting
		searchDue := record != cleared || time.Since(searched) >= pollEvery
		if mayHaveFences && searchDue {
			if err := s.liftFences(ctx, record); err == nil {
				searched, cleared = time.Now(), record
			}
		}
	}
}

// giveUp ends an attempt, unless it has ended. It only records Following, and the fence is lifted after that. In the other order the
// attempt's server could still record Owner while the source takes writes again. After a failure undoAttempts tries again.
func (s *Standby) giveUp(ctx context.Context, cutting mvcc.Standby, why error) {
	recorded := s.trySwap(ctx, cutting, *following(cutting))
	if recorded {
		s.opts.Logger.Warn("a cutover attempt was aborted, and the source still owns the store", "attempt", cutting.Attempt, "why", why)
	}
}

// liftFences lifts the fences of all attempts of a record that is neither Cutting nor Owner. The record may be old: an attempt that was
// given up never comes back, and each has a fence of its own.
func (s *Standby) liftFences(ctx context.Context, record mvcc.Standby) error {
	if !record.Active() || record.Diverged != "" {
		return nil
	}
	// A source that is refused must still lose this fence. Otherwise two standbys that meet would wait for each other.
	endpoints := s.source.endpoints
	if l, _ := s.source.state(); l != nil {
		endpoints = []endpoint{l.endpoint}
	}
	var err error
	for _, e := range endpoints {
		if err = s.liftAt(ctx, e, record); err == nil {
			break
		}
	}
	return err
}

// liftAt lifts those fences at one endpoint.
func (s *Standby) liftAt(ctx context.Context, e endpoint, record mvcc.Standby) error {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	copied := s.store.Index().Rev
	a, err := alarmsAt(ctx, e.conn)
	if err != nil {
		return err
	}
	for _, mark := range a.corrupt {
		// A fence that the record does not know belongs to another standby, or to a later attempt that may have succeeded.
		attempt, own := record.AttemptOf(mark)
		if !own || attempt > record.Attempt {
			continue
		}
		h, err := revisionOf(ctx, e.conn)
		if err != nil {
			return err
		}
		// A store that is ahead of its source has been the owner, and a repair has lost that record.
		if h.Revision < copied {
			return errLostAttempt
		}
		if err := setFence(ctx, e.conn, pb.AlarmRequest_DEACTIVATE, mark); err != nil {
			return err
		}
		s.opts.Logger.Info("the standby has lifted a fence of its source", "attempt", attempt)
	}
	return nil
}

// fenceLostSource fences the source after a cutover without it, as soon as it responds again. Otherwise a client that has stayed there
// would write to a second store. It does so only once, because a later fence might stop an etcd that has been given another job.
func (s *Standby) fenceLostSource(ctx context.Context) {
	for record := s.record(); record.Unfenced && ctx.Err() == nil; record = s.record() {
		for _, e := range s.source.endpoints {
			// A store that is fenced itself has been moved again, perhaps back to the old address.
			if s.store.Index().Fenced() {
				break
			}
			if err := s.fenceAt(ctx, e, record); err != nil {
				continue
			}
			fenced := record
			fenced.Unfenced = false
			recorded := s.trySwap(ctx, record, fenced)
			if recorded {
				s.opts.Logger.Warn("the old source responds again, and is now fenced. It may have writes that this store lacks", "endpoint", e.url)
			}
			break
		}
		wait.Sleep(ctx, pollEvery)
	}
}

// fenceAt fences the cluster at an endpoint, but only if that is still the record's source.
func (s *Standby) fenceAt(ctx context.Context, e endpoint, record mvcc.Standby) error {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	if err := e.isSourceOf(ctx, record); err != nil {
		return err
	}
	if err := setFence(ctx, e.conn, pb.AlarmRequest_ACTIVATE, record.Fence()); err != nil {
		return err
	}
	return proveFence(ctx, e.conn)
}

// isSourceOf returns nil if a member of the record's source answers at the endpoint. It needs no leader. The cluster ID alone does not
// tell: two clusters with the same peer URLs have the same one.
func (e endpoint) isSourceOf(ctx context.Context, record mvcc.Standby) error {
	e.reconnect(ctx)
	st, err := pb.NewMaintenanceClient(e.conn).Status(ctx, &pb.StatusRequest{})
	if err != nil {
		return authOr(err)
	}
	if found := st.GetHeader().GetClusterId(); found != record.Source {
		return otherCluster(found, record.Source)
	}
	switch state, err := standbypb.NewStandbyClient(e.conn).State(ctx, &standbypb.StateRequest{}); {
	case err == nil && isStandby(state):
		return errChain
	case err == nil && state.Phase == standbypb.Phase_PHASE_OWNER && state.Id == record.ID:
		return errSelf
	case status.Code(err) != codes.Unimplemented:
		return authOr(err)
	}
	return nil
}

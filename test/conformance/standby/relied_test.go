package standby

import (
	"context"
	"errors"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/keelson-io/keelson/test/kit/assert"
	"github.com/keelson-io/keelson/test/kit/await"
)

// alarm raises or clears CORRUPT for an ID that no member has.
func (s *server) alarm(action pb.AlarmRequest_AlarmAction, id uint64) {
	s.t.Helper()
	_, err := pb.NewMaintenanceClient(s.conn).Alarm(limited(s.t), &pb.AlarmRequest{Action: action, MemberID: id, Alarm: pb.AlarmType_CORRUPT})
	assert.OK(s.t, err)
}

const mark = 0x4631<<48 | 1

// The alarm CORRUPT refuses every change of keys and leases, and survives a crash. A cutover's own reads still work.
func testAlarmRefusesWrites(t *testing.T, e etcd) {
	s := e.start(t)
	lease := s.grant(longTTL)
	last := s.put("key", "", clientv3.WithLease(lease))
	s.alarm(pb.AlarmRequest_ACTIVATE, mark)
	check := func() {
		t.Helper()
		ctx, put := limited(t), clientv3.OpPut("key", "")
		for name, err := range map[string]error{
			"put":        errorOf(s.client.Do(ctx, put)),
			"delete":     errorOf(s.client.Delete(ctx, "key")),
			"nested put": errorOf(s.client.Txn(ctx).Then(clientv3.OpTxn(nil, []clientv3.Op{put}, nil)).Commit()),
			"compact":    errorOf(s.client.Compact(ctx, last)),
			"grant":      errorOf(s.client.Grant(ctx, longTTL)),
			"revoke":     errorOf(s.client.Revoke(ctx, lease)),
		} {
			if !errors.Is(err, rpctypes.ErrCorrupt) {
				t.Errorf("%s returned %v, want %v", name, err, rpctypes.ErrCorrupt)
			}
		}
		if got := s.revision(); got != last {
			t.Errorf("the revision is %d, want %d", got, last)
		}
		if events, leases := s.events(last, last), s.leases(); len(events) != 1 || len(leases) != 1 {
			t.Errorf("the events are %v and the leases %v, want one of each", events, leases)
		}
		assert.OK(t, errorOf(s.client.KeepAliveOnce(ctx, lease)))
	}
	check()
	assert.OK(t, s.Kill())
	s.start()
	check()

	// Clearing the mark of an earlier attempt, which is not raised, leaves the fence in place.
	s.alarm(pb.AlarmRequest_DEACTIVATE, mark+1)
	check()
	// So does clearing one of two marks.
	s.alarm(pb.AlarmRequest_ACTIVATE, mark+1)
	s.alarm(pb.AlarmRequest_DEACTIVATE, mark+1)
	check()
	s.alarm(pb.AlarmRequest_DEACTIVATE, mark)
	s.put("key", "")
}

func errorOf[T any](_ T, err error) error { return err }

// An overdue lease keeps its keys until the alarm is cleared.
func testAlarmStopsExpiry(t *testing.T, e etcd) {
	s := e.start(t)
	var lease clientv3.LeaseID
	await.Until(t, "an alarm before the expiry", func() bool {
		s.alarm(pb.AlarmRequest_DEACTIVATE, mark)
		lease = s.grant(shortTTL)
		_, err := s.client.Put(limited(t), "key", "", clientv3.WithLease(lease))
		s.alarm(pb.AlarmRequest_ACTIVATE, mark)
		return err == nil && s.get("key").Count == 1
	})
	await.Success(t, "a lease that is two seconds overdue", func(ctx context.Context) error {
		resp, err := s.client.TimeToLive(ctx, lease)
		if err == nil && resp.GrantedTTL != shortTTL {
			return await.GiveUp(errors.New("the lease is gone"))
		}
		if err == nil && resp.TTL > -2 {
			err = errors.New("it is not")
		}
		return err
	})
	if s.get("key").Count != 1 {
		t.Fatal("the key has expired under the alarm")
	}
	s.alarm(pb.AlarmRequest_DEACTIVATE, mark)
	await.Until(t, "the expiry", func() bool { return s.get("key").Count == 0 })
}

// A watch that catches up gets at most 1,000 revisions in a response, but never a part of a revision.
func testWatchKeepsRevisionWhole(t *testing.T, e etcd) {
	const keys = 2500
	s := e.start(t)
	s.putMany("many/", keys)
	s.deletePrefix("many/")
	resp := await.Value(t, "the deletes", s.client.Watch(t.Context(), "", clientv3.WithPrefix(), clientv3.WithRev(s.revision())))
	if len(resp.Events) != keys {
		t.Errorf("the response has %d events (%v), want %d", len(resp.Events), resp.Err(), keys)
	}
}

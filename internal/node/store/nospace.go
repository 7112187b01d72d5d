package store

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// largeRequestPart limits the room that DisarmIfRoom demands to a part of the quota.
const largeRequestPart = 8

// DisarmIfRoom ends the NOSPACE alarms if the quota has room for a large request. It reports whether it has ended any.
func (s *Store) DisarmIfRoom(ctx context.Context) (bool, error) {
	ix := s.Data.Index()
	quota := s.Settings.QuotaBackendBytes
	if !ix.Alarmed(int32(pb.AlarmType_NOSPACE)) {
		return false, nil
	}
	size, _, err := s.log.Size(ctx)
	if err != nil || quota > 0 && size >= quota-min(int64(s.Settings.RequestLimit()), quota/largeRequestPart) {
		return false, err
	}
	for _, a := range ix.Alarms() {
		disarm := &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: a.Member, Alarm: pb.AlarmType_NOSPACE}
		if _, err := s.Data.Do(sqllog.WithCaller(ctx, mvcc.ServerItself), disarm, 0); err != nil {
			return false, err
		}
	}
	s.logger.Info("the store has space again, and its alarm is disarmed", "alarm", "NOSPACE", "size", size, "quota", quota)
	return true, nil
}

package loss

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// The member ID of a mark has a tag in its top 16 bits, and the revision below. Another format needs another tag.
const (
	markTag     = 0x4c31 << 48 // the two ASCII characters L and 1
	maxRevision = 1<<48 - 1    // a higher revision is stored as this one
)

// ErrSettled says that a loss is over. The server's index is of no use any more, so the server must load the log again.
var ErrSettled = errors.New("the loss of writes is settled, and the server must start again")

// Error says that a log has a mark. It wraps drivers.ErrDiverged.
type Error struct {
	// Revision is the highest revision that a detector has seen.
	Revision int64
}

func (e *Error) Error() string {
	return fmt.Sprintf("the database has lost acknowledged writes, after clients had seen revision %d", e.Revision)
}

func (e *Error) Unwrap() error { return drivers.ErrDiverged }

// Check returns an *Error if one of the alarms is a mark, and otherwise nil.
func Check(alarms []mvcc.Alarm) error {
	if revision := Marked(alarms); revision > 0 {
		return &Error{revision}
	}
	return nil
}

// CheckLog is like Check, for a log that no store has loaded.
func CheckLog(ctx context.Context, log drivers.Shared) error {
	w := NewDetector(log, Seen{})
	if err := w.read(ctx, drivers.End{}); err != nil || w.marked() == 0 {
		return err
	}
	return &Error{w.marked()}
}

// Marked returns the highest revision among the marks in a list of alarms, or 0.
func Marked(alarms []mvcc.Alarm) (revision int64) {
	for _, a := range alarms {
		revision = max(revision, markOf(a))
	}
	return revision
}

// markOf returns the revision of a mark, or 0 for any other alarm.
func markOf(a mvcc.Alarm) int64 {
	if a.Type != int32(pb.AlarmType_CORRUPT) || a.Member&^maxRevision != markTag {
		return 0
	}
	return int64(a.Member & maxRevision)
}

func markRequest(action pb.AlarmRequest_AlarmAction, revision int64) *pb.AlarmRequest {
	return &pb.AlarmRequest{Action: action, Alarm: pb.AlarmType_CORRUPT, MemberID: markTag | uint64(min(revision, maxRevision))}
}

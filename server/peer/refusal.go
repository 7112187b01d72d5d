package peer

import (
	"errors"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/server/peer/peerpb"
)

var (
	// ErrRemoved means that the peer considers this member removed from the cluster.
	ErrRemoved = errors.New("the member has been permanently removed from the cluster")
	// ErrOtherCluster means that the address belongs to another cluster.
	ErrOtherCluster = errors.New("the peer is of another cluster")
	// ErrOtherMember means that the address belongs to another member.
	ErrOtherMember = errors.New("the peer is another member")
	// ErrOtherOrigin means that the peer and this member started from different logs.
	ErrOtherOrigin = errors.New("the peer was restored from another snapshot than this member, or only one of the two was restored: restore the same file with the same binary and flags on all members")
	// ErrLostData means that this member has lost its data. This member has no Raft entries, but the peer knows that it had some.
	ErrLostData = errors.New("the peer knows this member as one that was there before")
	// ErrUnknownPeer means that the Network has no URLs for the member.
	ErrUnknownPeer = errors.New("no such peer")
)

// refusals maps a Guard's reason for refusing a call to the matching error.
var refusals = map[peerpb.Refusal_Reason]error{
	peerpb.Refusal_REMOVED: ErrRemoved,
	peerpb.Refusal_CLUSTER: ErrOtherCluster,
	peerpb.Refusal_MEMBER:  ErrOtherMember,
	peerpb.Refusal_ORIGIN:  ErrOtherOrigin,
	peerpb.Refusal_BEGUN:   ErrLostData,
}

// refuse makes the status of a refused call.
func refuse(reason peerpb.Refusal_Reason, format string, args ...any) error {
	s := status.Newf(codes.FailedPrecondition, format, args...)
	if detailed, err := s.WithDetails(&peerpb.Refusal{Reason: reason}); err == nil {
		s = detailed
	}
	return s.Err()
}

// refusedError is the gRPC status of a refused call. It unwraps to one of the errors above.
type refusedError struct {
	reason error
	status *status.Status
}

func (e *refusedError) Error() string              { return fmt.Sprintf("%v: %s", e.reason, e.status.Message()) }
func (e *refusedError) Unwrap() error              { return e.reason }
func (e *refusedError) GRPCStatus() *status.Status { return e.status }

// decodeRefusal converts a Guard's refusal to a refusedError. It returns other errors unchanged.
func decodeRefusal(err error) error {
	if status.Code(err) != codes.FailedPrecondition {
		return err
	}
	s := status.Convert(err)
	for _, detail := range s.Details() {
		if r, ok := detail.(*peerpb.Refusal); ok && refusals[r.GetReason()] != nil {
			return &refusedError{refusals[r.GetReason()], s}
		}
	}
	return err
}

package cluster

import (
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/node/start"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
)

// vacantText is the message of a vacant member. Releases without peerspb.Vacant send and match only this, so it must not change.
const vacantText = "member %x has no data, and waits to restore cluster %x"

// VacantRefusal returns a vacant member's answer to every call.
func VacantRefusal(v start.Vacant) error {
	s := status.Newf(codes.Unavailable, vacantText, v.Member, v.Cluster)
	if detailed, err := s.WithDetails(&peerspb.Vacant{Member: v.Member, Cluster: v.Cluster}); err == nil {
		s = detailed
	}
	return s.Err()
}

// vacantMembersIn returns the vacant members in an error of peer.Dialing.Members, which joins the errors of several URLs.
func vacantMembersIn(err error) (all []start.Vacant) {
	switch err := err.(type) {
	case interface{ GRPCStatus() *status.Status }:
		if v, ok := decodeVacant(err.GRPCStatus()); ok {
			return []start.Vacant{v}
		}
	case interface{ Unwrap() error }:
		return vacantMembersIn(err.Unwrap())
	case interface{ Unwrap() []error }:
		for _, one := range err.Unwrap() {
			all = append(all, vacantMembersIn(one)...)
		}
	}
	return all
}

// decodeVacant reads the status detail, or else the message of an earlier release.
func decodeVacant(s *status.Status) (v start.Vacant, ok bool) {
	for _, detail := range s.Details() {
		if d, ok := detail.(*peerspb.Vacant); ok {
			return start.Vacant{Member: d.Member, Cluster: d.Cluster}, true
		}
	}
	_, err := fmt.Sscanf(s.Message(), vacantText+"\n", &v.Member, &v.Cluster) // the newline matches the end
	return v, err == nil
}

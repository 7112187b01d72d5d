package cluster

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/node/start"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
)

// VacantRefusal returns a vacant member's answer to every call.
func VacantRefusal(v start.Vacant) error {
	s := status.Newf(codes.Unavailable, "member %x has no data, and waits to restore cluster %x", v.Member, v.Cluster)
	if detailed, err := s.WithDetails(&peerspb.Vacant{Member: v.Member, Cluster: v.Cluster}); err == nil {
		s = detailed
	}
	return s.Err()
}

// vacantMembersIn returns the vacant members in an error of peer.Dialing.Members, which joins the errors of several URLs.
func vacantMembersIn(err error) (all []start.Vacant) {
	switch err := err.(type) {
	case interface{ GRPCStatus() *status.Status }:
		for _, detail := range err.GRPCStatus().Details() {
			if v, ok := detail.(*peerspb.Vacant); ok {
				all = append(all, start.Vacant{Member: v.Member, Cluster: v.Cluster})
			}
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

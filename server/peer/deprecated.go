package peer

import (
	"context"
	"crypto/tls"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Members is Dialing.Members.
//
// Deprecated: use Dialing, which can also say where to connect from.
func Members(ctx context.Context, urls []string, config func() *tls.Config) (*ClusterView, error) {
	return Dialing{TLS: config}.Members(ctx, urls)
}

// MembersAt is Dialing.MembersAt.
//
// Deprecated: use Dialing, which can also say where to connect from.
func MembersAt(ctx context.Context, text string, config func() *tls.Config) (*pb.MemberListResponse, error) {
	return Dialing{TLS: config}.MembersAt(ctx, text)
}

// Known is the former name of ClusterView.
//
// Deprecated: use ClusterView.
type Known = ClusterView

package peer

import (
	"context"
	"crypto/tls"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Members calls Dialing.Members with the given TLS configuration.
//
// Deprecated: use Dialing, which can also set the source address.
func Members(ctx context.Context, urls []string, config func() *tls.Config) (*ClusterView, error) {
	return Dialing{TLS: config}.Members(ctx, urls)
}

// MembersAt calls Dialing.MembersAt with the given TLS configuration.
//
// Deprecated: use Dialing, which can also set the source address.
func MembersAt(ctx context.Context, text string, config func() *tls.Config) (*pb.MemberListResponse, error) {
	return Dialing{TLS: config}.MembersAt(ctx, text)
}

// Known is the former name of ClusterView.
//
// Deprecated: use ClusterView.
type Known = ClusterView

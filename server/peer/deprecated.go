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

// ErrBegun is the former name of ErrLostData.
//
// Deprecated: use ErrLostData.
var ErrBegun = ErrLostData

// acceptFormerNames copies the deprecated fields to their replacements, unless the replacements are set.
func (o *NetworkOptions) acceptFormerNames() {
	if o.AwaitsFirstEntry == nil {
		o.AwaitsFirstEntry = o.Unbegun
	}
	if o.LostData == nil {
		o.LostData = o.Begun
	}
}

// acceptFormerNames copies the deprecated field to its replacement, unless the replacement is set.
func (o *GuardOptions) acceptFormerNames() {
	if o.HadEntries == nil {
		o.HadEntries = o.Begun
	}
}

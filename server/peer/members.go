package peer

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/netip"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/internal/base/machine"
)

// membersTimeout limits the request to one URL.
const membersTimeout = 3 * time.Second

// ClusterView is one member's view of its cluster.
type ClusterView struct {
	// Cluster is the cluster's ID. Origin identifies the log that the cluster started with, such as a restored snapshot.
	// Origin is 0 if the cluster started empty.
	Cluster, Origin uint64
	Members         []*pb.Member
}

// Dialing says how to connect to members.
type Dialing struct {
	// TLS returns the configuration for https and unixs URLs. It is called at each handshake. Optional.
	TLS func() *tls.Config
	// LocalAddr is the source address, which members check against the client certificate. If zero, the system chooses.
	LocalAddr netip.Addr
	// Machine replaces the system's network. Only tests set it.
	Machine machine.Machine
}

// Members returns the ID and members of an existing cluster, from the first URL that answers. The answer may be out of date.
func (d Dialing) Members(ctx context.Context, urls []string) (*ClusterView, error) {
	errs := []error{errors.New("no peer URL of the cluster has answered")}
	for _, text := range urls {
		var header metadata.MD
		resp, err := d.MembersAt(ctx, text, grpc.Header(&header))
		if err == nil {
			k := &ClusterView{Cluster: resp.GetHeader().GetClusterId(), Members: resp.GetMembers()}
			if k.Origin, err = readOptional(keyOrigin, header.Get(keyOrigin)); err == nil {
				return k, nil
			}
		}
		errs = append(errs, fmt.Errorf("%s: %w", text, err))
		if ctx.Err() != nil {
			break
		}
	}
	return nil, errors.Join(errs...)
}

// MembersAt requests the member list from one peer URL. The response header identifies the member that answered.
func (d Dialing) MembersAt(ctx context.Context, text string, opts ...grpc.CallOption) (*pb.MemberListResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, membersTimeout)
	defer cancel()
	conn, err := d.Dial(text)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	return pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{}, opts...)
}

// Dial returns a connection to a peer port, without the identity of a member. It connects at the first call. The caller must close it.
func (d Dialing) Dial(urls ...string) (*grpc.ClientConn, error) {
	addresses, err := parseURLs(urls)
	if err != nil {
		return nil, err
	}
	return dialOptions{machine: d.Machine, tls: d.TLS, local: d.LocalAddr, timeout: membersTimeout}.dial(addresses)
}

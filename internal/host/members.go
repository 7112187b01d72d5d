package host

import (
	"cmp"
	"context"
	"net"
	"net/url"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"
)

// ownAddresses returns an interceptor that puts a store's server name into its member lists, for the clients that have asked for that name.
// They may neither reach the host's address, nor trust its certificate.
func (h *Host) ownAddresses(store string) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		resp, err := next(ctx, req)
		list, ok := resp.(memberList)
		if !ok || err != nil {
			return resp, err
		}
		e := h.Listing().Stores[store]
		name, port := dialed(ctx)
		if e == nil || !slices.Contains(e.ServerNames, name) {
			return resp, nil
		}
		list = proto.CloneOf(list) // the members may be shared
		for _, m := range list.GetMembers() {
			for i, address := range m.ClientURLs {
				if u, err := url.Parse(address); err == nil && u.Scheme == "https" {
					m.ClientURLs[i] = "https://" + net.JoinHostPort(name, cmp.Or(port, u.Port(), "443"))
				}
			}
			m.ClientURLs = slices.Compact(m.ClientURLs)
		}
		return list, nil
	}
}

// memberList is an answer of the service Cluster.
type memberList interface {
	proto.Message
	GetMembers() []*pb.Member
}

// dialed returns the server name that a client has asked for, and the port if that is known. A proxy's port may differ from the host's.
func dialed(ctx context.Context) (name, port string) {
	if p, ok := peer.FromContext(ctx); ok {
		if info, ok := p.AuthInfo.(credentials.TLSInfo); ok {
			name = strings.ToLower(info.State.ServerName)
		}
	}
	for _, header := range []string{"x-forwarded-host", ":authority"} { // the JSON gateway sets the first
		for _, address := range metadata.ValueFromIncomingContext(ctx, header) {
			if u := (url.URL{Host: strings.ToLower(address)}); name == "" || u.Hostname() == name {
				return u.Hostname(), u.Port()
			}
		}
	}
	return name, ""
}

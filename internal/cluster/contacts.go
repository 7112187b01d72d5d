package cluster

import (
	"context"
	"maps"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/server/peer"
)

// Contact is one URL at which this member calls another.
type Contact struct {
	ID        uint64
	Name, URL string
	// Connected is set if a connection to the member is open, at any of its URLs.
	Connected bool
}

// Contacts returns the URLs of the other members in a fixed order, and the settings for dialing them.
func (c *Cluster) Contacts() (all []Contact, _ peer.Dialing) {
	ix := c.store.Index()
	c.links.mu.Lock()
	routes := maps.Clone(c.links.routes(c.links.addresses.urls))
	c.links.mu.Unlock()
	for _, id := range slices.Sorted(maps.Keys(routes)) {
		if id == c.Self().Member || ix.Removed(id) {
			continue
		}
		for _, url := range routes[id] {
			all = append(all, Contact{ID: id, Name: c.nameOf(id), URL: url, Connected: c.Conn(id) != nil})
		}
	}
	return all, c.dialing
}

// TooOld reports whether this member refuses another because of its release.
func (c *Cluster) TooOld(id uint64) bool { return c.connections().TooOld(id) }

// StillAnswers reports whether a member answers a call on a connection that is already open.
func (c *Cluster) StillAnswers(ctx context.Context, id uint64) bool {
	conn := c.Conn(id)
	if conn == nil {
		return false
	}
	_, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{})
	code := status.Code(err) // a refusal is an answer too
	return code != codes.Unavailable && code != codes.DeadlineExceeded && code != codes.Canceled
}

package peer

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/server/peer/peerpb"
)

// This file has the check of the other members' versions.
//
// Invariant: a member sends no Raft message to a member that runs a release before 0.6. So an old member never gets an entry, a vote or
// an acknowledgement from this one, and to Raft the two are merely cut off from each other. Only an old member's own answer proves
// that it is old. A member that is down, is starting or refuses the question is asked again.

const (
	// keyVersion is the sender's release. Each call has it, and so have the responses of Messages and MemberList. 0.6 sends none.
	keyVersion = "keelson-version"
	// methodSince06 is a forwarded call that 0.6 was the first to know. Its header keelson-abilities cannot tell 0.6 from 0.4 and 0.5,
	// which send the same list. The call changes nothing, because 0.6 fails to decode an empty request.
	methodSince06 = "/keelson.peer.v1.Peer/Bump"
	// startCheckTimeout is how long CheckVersions waits for a machine that is down.
	startCheckTimeout = time.Second
)

// memberListHeader is the header of each response of MemberList. Without these abilities, 0.6 refuses to enable authentication and quotas.
func memberListHeader() metadata.MD {
	return metadata.MD{keyVersion: {release.Version()}, "keelson-abilities": {"auth", "quotas", "exact-quotas"}}
}

// checkVersion returns release.ErrTooOld if the member on conn, which has sent the header, runs a release before 0.6. Any other error
// leaves that open. The calls on conn must carry the identity of a member.
func checkVersion(ctx context.Context, conn *grpc.ClientConn, header metadata.MD) error {
	if len(header.Get(keyVersion)) > 0 {
		return nil
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := peerpb.NewPeerClient(conn).Forward(ctx)
	if err != nil {
		return err
	}
	_ = stream.Send(&peerpb.Calls{Calls: []*peerpb.Call{{Id: 1, Method: methodSince06}}}) // Recv returns the reason for a failure
	resp, err := stream.Recv()
	if slices.ContainsFunc(resp.GetAnswers(), func(a *peerpb.Answer) bool { return codes.Code(a.GetCode()) == codes.Unimplemented }) {
		return release.ErrTooOld
	}
	return err
}

// TooOld reports whether the last attempt to connect to a member has found a release before 0.6.
func (n *Network) TooOld(id uint64) bool {
	p := n.peer(id)
	return p != nil && p.control.tooOld.Load()
}

// CheckVersions is for a server that has not opened its data yet. own are its peer URLs, and others are those of the other members.
// It returns an error that wraps release.ErrTooOld if the server would be the first in a running cluster to skip 0.6.
//
// It returns nil as soon as a member tells its version. The cluster has been upgraded then, and a forgotten old member must not keep
// the others from restarting.
func (d Dialing) CheckVersions(ctx context.Context, own, others []string) error {
	ctx, cancel := context.WithTimeout(ctx, startCheckTimeout)
	defer cancel()
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	var asking sync.WaitGroup
	tooOld := make([]bool, len(others))
	for i, url := range others {
		asking.Go(func() {
			err := d.checkVersionAt(ctx, own, url)
			if tooOld[i] = errors.Is(err, release.ErrTooOld); errors.Is(err, errUpgraded) {
				stop(err)
			}
		})
	}
	asking.Wait()
	if i := slices.Index(tooOld, true); i >= 0 && !errors.Is(context.Cause(ctx), errUpgraded) {
		return release.TooOld("the member at " + others[i])
	}
	return nil
}

var errUpgraded = errors.New("the member tells its version")

// checkVersionAt takes this server's identity from the other's list of members. It ignores a cluster that does not list this server.
func (d Dialing) checkVersionAt(ctx context.Context, own []string, url string) error {
	conn, err := d.Dial(url)
	if err != nil {
		return err
	}
	defer conn.Close()
	var header metadata.MD
	list, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{}, grpc.Header(&header))
	if err != nil {
		return err
	}
	i := slices.IndexFunc(list.Members, func(m *pb.Member) bool {
		return slices.ContainsFunc(m.PeerURLs, func(url string) bool { return slices.Contains(own, url) })
	})
	origin, err := readOptional(keyOrigin, header.Get(keyOrigin))
	switch {
	case i < 0 || err != nil:
		return err
	case len(header.Get(keyVersion)) > 0:
		return errUpgraded
	}
	who := caller{cluster: list.Header.GetClusterId(), from: list.Members[i].ID, to: list.Header.GetMemberId(), origin: origin}
	return checkVersion(who.attach(ctx), conn, header)
}

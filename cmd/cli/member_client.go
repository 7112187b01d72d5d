package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/sizepb"
	"github.com/keelson-io/keelson/server/membership"
)

const majorityAdvice = "A quorum of the members must be running first. If you have scaled a StatefulSet down, scale it back. The members' logs have details"

var errLeaderless = errors.New("the cluster has no leader. " + majorityAdvice)

// memberClient is what the commands for members have in common. Unlike other commands, they look for a server that has a leader,
// and can do with a learner or a server without a leader.
type memberClient struct {
	resolve.Client
	needsVoter bool
	servers    *etcdclient.Dialer
	given      []string // --endpoints
	advertised []string // the other client URLs, from the last member list
	cluster    uint64   // from the first answer. Later answers must be from the same cluster.
}

// memberLink is a connection to one server, with what that server knew at the start.
type memberLink struct {
	*etcdclient.Conn
	cluster uint64
	leader  uint64 // 0 if no leader has confirmed members
	learner bool
	members []*pb.Member // sorted by name
}

func (c *memberClient) Define(f *command.Flags) {
	c.CommandTimeout = cmp.Or(c.CommandTimeout, 30*time.Second)
	c.Client.Define(f)
}

// prepare checks the parsed flags, and reads their files.
func (c *memberClient) prepare() (err error) {
	c.servers, err = c.Dialer()
	c.given = c.EndpointList() // after Dialer, which knows --local
	return err
}

// change calls fn once, with a server that has a leader.
func (c *memberClient) change(ctx context.Context, fn func(context.Context, *memberLink) error) error {
	if err := c.prepare(); err != nil {
		return err
	}
	c.needsVoter = true
	l, err := c.link(ctx)
	if err != nil {
		return err
	}
	defer l.Close()
	if l.leader == 0 {
		return errLeaderless
	}
	err = fn(ctx, l)
	switch code := status.Code(err); {
	case isRPC(err, rpctypes.ErrGRPCUnhealthy):
		return errors.New("unhealthy cluster: a quorum must stay connected, and a member counts only after five seconds. Wait, or remove the member that is down")
	case isRPC(err, rpctypes.ErrGRPCNotSupportedForLearner), isRPC(err, rpctypes.ErrGRPCNoLeader):
	case code == codes.Unavailable, code == codes.DeadlineExceeded, code == codes.Canceled:
		return fmt.Errorf("%w. The change may have happened: see keelson member list. Do not shut down any member until that list shows a leader", err)
	}
	return explainMemberError(err)
}

// link connects to the first server that has a leader. If there is none, it returns the best server that answers.
func (c *memberClient) link(ctx context.Context) (best *memberLink, _ error) {
	var errs []error
	for i, endpoint := range slices.Concat(c.given, c.advertised) {
		l, err := c.linkTo(ctx, endpoint)
		if err != nil {
			if i >= len(c.given) {
				err = errors.New(err.Error()) // the URL may lead to a stranger, whose refusal must not count as final
			}
			errs = append(errs, fmt.Errorf("%s: %w", human.PrintableName(endpoint), err))
			continue
		}
		good := l.leader != 0 && !(c.needsVoter && l.learner)
		if best == nil || good || best.leader == 0 && l.leader != 0 {
			best, l = l, best
		}
		if l != nil {
			l.Close()
		}
		if good {
			break
		}
	}
	if best == nil {
		return nil, errors.Join(errs...)
	}
	c.remember(best)
	return best, nil
}

// remember notes where the cluster is, for the time when the given endpoints have left it.
func (c *memberClient) remember(l *memberLink) {
	plain := func(endpoint string) bool {
		_, secure, _ := c.Target(endpoint)
		return !secure
	}
	c.cluster, c.advertised = l.cluster, nil
	for _, m := range l.members {
		for _, u := range m.ClientURLs {
			// A user who has asked for TLS must not lose it.
			if !slices.Contains(c.given, u) && (!plain(u) || slices.ContainsFunc(c.given, plain)) {
				c.advertised = append(c.advertised, u)
			}
		}
	}
}

func (c *memberClient) linkTo(ctx context.Context, endpoint string) (*memberLink, error) {
	conn, err := c.servers.Open(endpoint)
	if err != nil {
		return nil, err
	}
	l := &memberLink{Conn: conn}
	ctx = metadata.AppendToOutgoingContext(ctx, sizepb.MetadataKey, "1")
	err = c.servers.Greet(ctx, endpoint, func(ctx context.Context) error { return c.greet(ctx, l) })
	if err == nil {
		err = c.listMembers(ctx, l)
	}
	if err == nil {
		return l, nil
	}
	conn.Close()
	return nil, explainMemberError(err)
}

// greet logs in, and reads the server's status. A login needs a leader. Without one, greet goes on in case authentication is off.
func (c *memberClient) greet(ctx context.Context, l *memberLink) error {
	var login error
	if c.User != "" {
		name, password := c.Credentials()
		if login = l.Login(needingLeader(ctx), name, password); login != nil && !isRPC(login, rpctypes.ErrGRPCNoLeader) {
			return login
		}
	}
	resp, err := pb.NewMaintenanceClient(l).Status(ctx, &pb.StatusRequest{})
	switch {
	case err != nil && login != nil:
		return fmt.Errorf("nobody can log in, because %w", errLeaderless)
	case err != nil:
		return err
	case login == nil:
		l.leader = resp.Leader
	}
	if l.cluster, l.learner = resp.Header.GetClusterId(), resp.IsLearner; c.cluster != 0 && l.cluster != c.cluster {
		return fmt.Errorf("this server belongs to the cluster %x, not to %x", l.cluster, c.cluster)
	}
	return nil
}

// listMembers reads the current members. If no leader confirms them, it reads those that the server knows.
func (c *memberClient) listMembers(ctx context.Context, l *memberLink) error {
	bounded, cancel := etcdclient.WithTimeout(ctx, c.DialTimeout)
	defer cancel()
	resp, err := pb.NewClusterClient(l).MemberList(bounded, &pb.MemberListRequest{Linearizable: l.leader != 0})
	if err != nil && l.leader != 0 {
		l.leader = 0
		return c.listMembers(ctx, l)
	}
	l.members = resp.GetMembers()
	slices.SortStableFunc(l.members, func(a, b *pb.Member) int { return cmp.Compare(a.Name, b.Name) })
	return err
}

// size returns nil and no error if the store has no wanted size.
func (l *memberLink) size(ctx context.Context) (*membership.Size, error) {
	resp, err := sizepb.NewMembershipClient(l).Size(needingLeader(ctx), &sizepb.SizeRequest{})
	switch status.Code(err) {
	case codes.OK:
		return new(clusterSize(resp)), nil
	case codes.Unimplemented, codes.FailedPrecondition:
		return nil, nil
	}
	return nil, err
}

func clusterSize(s *sizepb.ClusterSize) membership.Size {
	return membership.Size{
		Wanted: int(s.GetWanted()), Voters: int(s.GetVoters()), Founding: s.GetFounding(),
		Leaving: s.GetLeaving(), Missing: s.GetMissing(), Obstacle: s.GetObstacle(),
	}
}

// needingLeader makes a call fail at once while the server has no leader.
func needingLeader(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader)
}

// isRPC reports whether a call has failed with one of etcd's errors.
func isRPC(err, etcd error) bool {
	return err != nil && status.Convert(err).Message() == status.Convert(etcd).Message()
}

// errFinal marks a refusal that another try would not change.
type errFinal struct{ error }

// errNoLogin is final unless the client has a user: authentication may have been turned on after its login.
var errNoLogin = errors.New("authentication is on: give --user, or a client certificate")

// explainMemberError adds the remedy to the error of a call.
func explainMemberError(err error) error {
	if _, ok := status.FromError(err); err == nil || !ok {
		return err
	}
	plain := errors.New(human.Escape(strings.TrimPrefix(reason.PlainText(status.Convert(err).Message()), "keelson: ")))
	switch code := status.Code(err); {
	case isRPC(err, rpctypes.ErrGRPCNoLeader):
		return errLeaderless
	case isRPC(err, rpctypes.ErrGRPCNotSupportedForLearner):
		return errors.New("this server is a learner, or its cluster is still bootstrapping: give the endpoint of a member that serves clients")
	case isRPC(err, rpctypes.ErrGRPCUserEmpty):
		return errNoLogin
	case isRPC(err, rpctypes.ErrGRPCAuthOldRevision):
		return plain
	case code == codes.PermissionDenied:
		return errFinal{errors.New("permission denied: only a user with the role root may change the members")}
	case code == codes.Unimplemented:
		return errFinal{errors.New("this server is etcd or a release of Keelson before 0.6, and has no wanted size")}
	case code == codes.InvalidArgument, code == codes.FailedPrecondition:
		return errFinal{plain}
	}
	return plain
}

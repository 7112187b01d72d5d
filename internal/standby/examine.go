package standby

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/coreos/go-semver/semver"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/internal/protocol/standbypb"
)

// Description says what a source is, as one of its members tells it.
type Description struct {
	// Product is "etcd" or "Keelson". Version is the version of etcd that it reports.
	Product, Version string
	// Members is set only by Examine.
	Members        int
	Revision, Size int64

	cluster, member, leader uint64
	// earlyProgress is set for a version of etcd that may report a watch's progress ahead of its events.
	earlyProgress bool
	// settings is nil for etcd.
	settings *standbypb.Settings
}

const (
	productEtcd    = "etcd"
	productKeelson = "Keelson"
)

// refusal says why a server that answers cannot be the source.
type refusal string

func (r refusal) Error() string { return string(r) }

const (
	useMigrate = "Stop its clients, and use keelson migrate"

	errKine    refusal = "the source is kine, which cannot be fenced. " + useMigrate
	errAuth    refusal = "the source has authentication on, and a standby cannot pass its users on. " + useMigrate
	errRelaxed refusal = "the source runs with --sync=relaxed, so it may lose writes that the copy has. Restart it without that flag. Or: " + useMigrate
	errTooOld  refusal = "the source runs a release of Keelson before 0.6, which cannot be fenced. Upgrade it first"
	errChain   refusal = "the source is a standby itself. Name the store that it copies, or run keelson cutover there first"
)

// Examine checks that the first endpoint that answers can be the source of a standby.
func Examine(ctx context.Context, o etcdclient.Options) (Description, error) {
	s := newSource(o, nil)
	defer s.close()
	if s.unusable != nil {
		return Description{}, s.unusable
	}
	l, err := s.find(ctx, s.endpoints, 0)
	if err != nil {
		return Description{}, err
	}
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	list, err := pb.NewClusterClient(l.conn).MemberList(ctx, &pb.MemberListRequest{})
	l.about.Members = len(list.GetMembers())
	return l.about, plain(err)
}

// describe asks one member. The error is a refusal if the member answers, but is no possible source.
func describe(ctx context.Context, conn *etcdclient.Conn) (Description, error) {
	st, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
	if err != nil {
		return Description{}, authOr(err)
	}
	h := st.GetHeader()
	d := Description{
		Product: productEtcd, Version: st.Version, Revision: h.GetRevision(), Size: st.DbSize,
		cluster: h.GetClusterId(), member: h.GetMemberId(), leader: st.Leader,
	}
	switch v, err := semver.NewVersion(st.Version); {
	case d.cluster == 0:
		return d, errKine
	case err != nil, v.LessThan(semver.Version{Major: 3, Minor: 5}):
		return d, refusal(fmt.Sprintf("the source is etcd %.40q, and a standby needs 3.5 or later. Upgrade it. Or: %s", st.Version, useMigrate))
	default:
		d.earlyProgress = v.LessThan(semver.Version{Major: 3, Minor: 5, Patch: 13})
	}
	if err := refuseAuth(ctx, conn); err != nil {
		return d, err
	}
	switch state, err := standbypb.NewStandbyClient(conn).State(ctx, &standbypb.StateRequest{}); {
	case status.Code(err) == codes.Unimplemented:
		if hasService(ctx, conn, "keelson.v1.History") { // it must not pass for etcd, because it ignores a fence
			return d, errTooOld
		}
		return d, ctx.Err()
	case err != nil:
		return d, err
	case state.Relaxed:
		return d, errRelaxed
	case isStandby(state):
		return d, errChain
	default:
		d.Product, d.settings = productKeelson, state.Settings
		return d, nil
	}
}

func isStandby(state *standbypb.StateResponse) bool {
	return state.Phase != standbypb.Phase_PHASE_NONE && state.Phase != standbypb.Phase_PHASE_OWNER
}

// hasService calls a method that does not exist. gRPC's answer says whether the service does.
func hasService(ctx context.Context, conn *etcdclient.Conn, name string) bool {
	err := conn.Invoke(ctx, "/"+name+"/None", &pb.StatusRequest{}, &pb.StatusResponse{})
	return status.Code(err) == codes.Unimplemented && !reason.UnknownService(err)
}

func refuseAuth(ctx context.Context, conn *etcdclient.Conn) error {
	auth, err := pb.NewAuthClient(conn).AuthStatus(ctx, &pb.AuthStatusRequest{})
	if auth.GetEnabled() {
		return errAuth
	}
	return authOr(err)
}

// authOr returns errAuth if err says that a login is needed, and otherwise err.
func authOr(err error) error {
	for _, known := range []error{rpctypes.ErrGRPCUserEmpty, rpctypes.ErrGRPCUserNotFound, rpctypes.ErrGRPCPermissionDenied} {
		if errors.Is(err, known) {
			return errAuth
		}
	}
	return err
}

// plain returns an error without gRPC's wrapping and code, on one line. It keeps a refusal.
func plain(err error) error {
	if err == nil || isRefusal(err) {
		return err
	}
	return errors.New(strings.ReplaceAll(reason.PlainText(err.Error()), "\n", "; "))
}

// member is a member of the source, with a connection that reaches just that member.
type member struct {
	name    string
	learner bool
	endpoint
	about Description
	// err says why the member cannot be used.
	err error
}

// members lists the members of the source, and connects to each. It prefers the URLs of --standby-of to those that the members
// advertise. The leader comes first. The caller must call release.
func (s *source) members(ctx context.Context, l *link) (all []member, release func(), _ error) {
	listing, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()
	list, err := pb.NewClusterClient(l.conn).MemberList(listing, &pb.MemberListRequest{Linearizable: true})
	if err != nil {
		return nil, nil, fmt.Errorf("list the members of the source: %w", plain(err))
	}
	given := make([]member, len(s.endpoints))
	var wg sync.WaitGroup
	for i, e := range s.endpoints {
		wg.Go(func() {
			given[i].endpoint = e
			given[i].about, given[i].err = s.greet(ctx, e, l.about.cluster)
		})
	}
	wg.Wait()
	all = make([]member, len(list.Members))
	for i, m := range list.Members {
		if j := slices.IndexFunc(given, func(g member) bool { return g.about.member == m.ID && g.about.cluster == l.about.cluster }); j >= 0 {
			all[i] = given[j]
		} else {
			wg.Go(func() { all[i] = s.dialMember(ctx, l, m) })
		}
	}
	wg.Wait()
	for i, m := range list.Members {
		all[i].name, all[i].learner = cmp.Or(m.Name, fmt.Sprintf("%x", m.ID)), m.IsLearner
	}
	if i := slices.IndexFunc(all, func(m member) bool { return m.err == nil && m.about.member == m.about.leader }); i > 0 {
		all[0], all[i] = all[i], all[0]
	}
	opened := slices.DeleteFunc(slices.Clone(all), func(m member) bool { return m.conn == nil || slices.Contains(s.endpoints, m.endpoint) })
	return all, func() {
		for _, m := range opened {
			m.conn.Close()
		}
	}, nil
}

// dialMember tries the URLs that a member advertises. It uses none without TLS if the source is reached with TLS.
func (s *source) dialMember(ctx context.Context, l *link, m *pb.Member) member {
	_, needsTLS, _ := s.dialer.Target(l.url)
	failed := errors.New("it advertises no URL that the standby can use")
	for _, url := range m.ClientURLs {
		if _, secure, err := s.dialer.Target(url); err != nil || needsTLS && !secure {
			continue
		}
		e, err := s.open(url)
		if err != nil {
			continue
		}
		found := member{endpoint: e}
		if found.about, failed = s.greet(ctx, found.endpoint, l.about.cluster); failed == nil && found.about.member != m.ID {
			failed = fmt.Errorf("another member responds at %s", url)
		}
		if failed == nil {
			return found
		}
		e.conn.Close()
	}
	return member{err: failed}
}

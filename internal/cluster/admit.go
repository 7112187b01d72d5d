package cluster

import (
	"context"
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// admissionService answers the calls of servers with --peers.
type admissionService struct {
	peerspb.UnimplementedPeersServer
	m *manager
}

// exceptPeers lets the calls of the service Peers pass a guard that admits only members.
func exceptPeers(guard grpc.UnaryServerInterceptor) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		if _, ok := info.Server.(admissionService); ok {
			return next(ctx, req)
		}
		return guard(ctx, req, info, next)
	}
}

// Hello implements peerspb.PeersServer.
func (a admissionService) Hello(ctx context.Context, r *peerspb.HelloRequest) (*peerspb.State, error) {
	if r.Recovering != "" && r.Cluster == a.m.Self().Cluster {
		a.m.recoverer.Store(&r.Recovering)
	}
	return a.m.state(ctx, r)
}

// state returns this member's answer to a survey. caller is nil if the member asks itself.
func (m *manager) state(ctx context.Context, caller *peerspb.HelloRequest) (*peerspb.State, error) {
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	s, err := m.log.Status(ctx)
	if err != nil {
		return nil, fmt.Errorf("the member is stopping, or its disk hangs: %w", err)
	}
	id := m.Self()
	ix := m.store.Index()
	state := &peerspb.State{
		Phase: peerspb.State_MEMBER, Name: m.flags.Name, PeerUrls: m.flags.ownURLs(),
		Cluster: id.Cluster, Member: id.Member, Leader: s.Leader, Term: s.Term, LastTerm: s.LastTerm, LastIndex: s.Last,
		Corrupt: m.isCorrupt(id.Member), Revision: ix.Rev, Wanted: uint32(ix.WantedSize().Members),
		CallerRemoved: caller.GetCluster() == id.Cluster && m.removed(caller.GetMember()),
		Origin:        &id.Origin, Founding: len(ix.Members()) > 0 && m.isFounding(ix), Forks: m.forks(ix), Lineage: ix.Lineage().Encode(),
	}
	if s.Leader == 0 {
		state.Backup = m.backups.backup.Load()
	}
	if end := caller.GetEnd(); end != nil && s.Leader == id.Member {
		state.LacksEnd = m.lacksEnd(ctx, end)
		state.Forks = m.ownForks() // a fork may have ended meanwhile
		state.Lineage = m.store.Index().Lineage().Encode()
	}
	if caller.GetCluster() == id.Cluster && ix.MemberByID(id.Member) != nil {
		state.CallerUrl = m.callerURL(caller.Member)
		for _, f := range lastOf(caller.Forks, maxForks) {
			if !hasFork(ix, f) {
				state.Lacks = append(state.Lacks, f.Id)
			}
		}
	}
	known := slices.Concat(ix.Members(), ix.RemovedMembers())
	for _, configured := range s.Members {
		x := &peerspb.Member{Id: configured.ID, Learner: configured.Learner}
		if i := slices.IndexFunc(known, func(k *mvcc.Member) bool { return k.ID == x.Id }); i >= 0 {
			x.Name = known[i].Name
			x.PeerUrls = m.currentURLs(known[i].PeerURLs) // a newcomer calls the leader at these URLs
		}
		if x.Id == id.Member {
			// A URL of the log is no longer this server's if it was left behind, or if --peers gives it to another.
			state.PeerUrls = append(state.PeerUrls, slices.DeleteFunc(m.currentURLs(x.PeerUrls), func(url string) bool {
				return m.lists(url) && m.flags.Peers().Rank(m.flags.Name) >= 0
			})...)
		}
		state.Members = append(state.Members, x)
	}
	state.PeerUrls = slices.Compact(state.PeerUrls)
	return state, nil
}

func (m *manager) surveyor() surveyor {
	id := m.Self()
	return surveyor{m.dialing, &peerspb.HelloRequest{Cluster: id.Cluster, Member: id.Member, Forks: m.ownForks()}}
}

var errNoCertificate = errors.New("authentication is on, so only a server with a verified peer certificate may join: " +
	"give all servers --peer-cert-file, --peer-key-file and --peer-trusted-ca-file")

// Join implements peerspb.PeersServer.
func (a admissionService) Join(ctx context.Context, r *peerspb.JoinRequest) (admission *peerspb.Admission, err error) {
	m := a.m
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	switch p, invalid := selfmanage.ParsePeers(r.Name + "=" + r.PeerUrl); {
	case invalid != nil || len(p) != 1 || p[0] != selfmanage.Peer{Name: r.Name, URL: r.PeerUrl}:
		err = errors.New("the request has no valid name and peer URL")
	case r.Cluster != m.Self().Cluster:
		err = errors.New("the request is for another cluster")
	default:
		admission, err = m.admit(ctx, p[0], r)
	}
	if err != nil {
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	return admission, nil
}

// admit makes a peer a learner, after it has removed the members that are in the peer's way.
//
// Each step needs a call to another server first. Those calls may be slow, so admit makes them without membersLock. The members may
// change meanwhile, so it then decides again, and acts only if the calls have covered that decision.
func (m *manager) admit(ctx context.Context, p selfmanage.Peer, r *peerspb.JoinRequest) (admission *peerspb.Admission, err error) {
	var (
		old     *selfmanage.Member // the member that must be removed first, or nil
		joining bool               // the server at the peer's URL has confirmed the request
		silent  uint64             // a member that has not answered under its ID
	)
	step := func() error {
		v, err := m.currentView(ctx)
		if err != nil {
			return err
		}
		// A member gets a copy of all keys, so a join without a certificate would bypass the authentication.
		if m.store.Index().AuthEnabled() && !hasVerifiedCertificate(ctx) {
			return errNoCertificate
		}
		if old, err = v.Admit(p, int(r.Rank)); err != nil || !joining {
			return err
		}
		switch {
		case old == nil:
			admission, err = m.addLearner(ctx, p)
		case old.ID == silent:
			m.logger.Warn("removing a member that does not respond under its ID", "name", old.Name, "member", fmt.Sprintf("%x", old.ID), "for", p.Name)
			_, err = m.member.Change(ctx, &mvcc.RemoveMember{ID: old.ID})
			old = nil
		}
		return err
	}
	for {
		if err := m.membersLock.with(ctx, step); err != nil || admission != nil {
			return admission, err
		}
		if err := m.checkJoining(ctx, p, r.Nonce); err != nil {
			return nil, err
		}
		joining = true
		if old != nil {
			if err := m.checkSilent(ctx, *old, p); err != nil {
				return nil, err
			}
			silent = old.ID
		}
	}
}

func hasVerifiedCertificate(ctx context.Context) bool {
	from, ok := grpcpeer.FromContext(ctx)
	if !ok {
		return false
	}
	info := from.AuthInfo
	if wrapped, ok := info.(interface{ Unwrap() credentials.AuthInfo }); ok { // peer.Credentials wraps it
		info = wrapped.Unwrap()
	}
	tls, ok := info.(credentials.TLSInfo)
	return ok && len(tls.State.VerifiedChains) > 0
}

// checkJoining returns an error unless the server at the peer's URL is still waiting for the answer to this request. A request may arrive
// late, after its sender has joined by another one. It would then remove that healthy member.
func (m *manager) checkJoining(ctx context.Context, p selfmanage.Peer, nonce uint64) error {
	switch s, err := m.surveyor().hello(ctx, p.URL); {
	case err != nil:
		return fmt.Errorf("the leader cannot reach %s: %w", p.URL, err)
	case !s.Joining || s.Nonce != nonce:
		return fmt.Errorf("the leader finds another server at %s: each peer URL may be used only once", p.URL)
	default:
		m.learnOfPeer(s)
		return nil
	}
}

// checkSilent returns an error if a member answers under its ID. The URL of its successor is not called again.
func (m *manager) checkSilent(ctx context.Context, old selfmanage.Member, successor selfmanage.Peer) error {
	for _, url := range m.currentURLs(old.URLs) {
		if url == successor.URL || old.Learner && old.Away {
			continue
		}
		if s, err := m.surveyor().hello(ctx, url); err == nil && s.Member == old.ID {
			return fmt.Errorf("the member %v still runs at %s: each name may be used only once", old, strings.Join(old.URLs, ","))
		}
	}
	return nil
}

// newMemberID avoids 0 and the highest IDs, which Raft reserves.
func newMemberID() uint64 { return rand.Uint64N(math.MaxInt64) + 1 }

// addLearner adds the peer under a new random ID. Only this one answer has the ID. So a server that loses its disk can never vote again
// under an ID whose votes it has forgotten. The caller holds membersLock.
func (m *manager) addLearner(ctx context.Context, p selfmanage.Peer) (*peerspb.Admission, error) {
	id := newMemberID()
	self := m.Self()
	m.logger.Info("adding a learner", "name", p.Name, "member", fmt.Sprintf("%x", id), "peer-url", p.URL)
	members, err := m.member.Change(ctx, &mvcc.AddMember{Member: &pb.Member{ID: id, Name: p.Name, PeerURLs: []string{p.URL}, IsLearner: true}, MaxLearners: 1})
	if err != nil {
		return nil, err
	}
	m.term = 0 // the next view takes a new mark, which is after this change
	wait.Nudge(m.wakeup)
	admission := &peerspb.Admission{Cluster: self.Cluster, Origin: self.Origin, Member: id}
	admission.Forks = m.ownForks()
	admission.LeftBehind = m.notes.Load().LeftBehind
	for _, x := range members {
		admission.Members = append(admission.Members, &peerspb.Member{Id: x.ID, Name: x.Name, PeerUrls: x.PeerURLs, Learner: x.IsLearner})
	}
	return admission, nil
}

func etcdMembers(members []*peerspb.Member) (all []*pb.Member) {
	for _, x := range members {
		all = append(all, &pb.Member{ID: x.Id, Name: x.Name, PeerURLs: x.PeerUrls, IsLearner: x.Learner})
	}
	return all
}

// helloTimeout is how long a server may take to answer a survey.
const helloTimeout = 3 * time.Second

// surveyor asks servers with --peers for their state.
type surveyor struct {
	dialing peer.Dialing
	request *peerspb.HelloRequest
}

// ask calls all servers at once. The server with the name of own is not called: own is its answer.
func (s surveyor) ask(ctx context.Context, all selfmanage.Peers, own *peerspb.State) selfmanage.Survey {
	answers := make(selfmanage.Survey, len(all))
	var asking sync.WaitGroup
	for i, p := range all {
		answers[i].Peer = p
		if slices.Contains(own.PeerUrls, p.URL) {
			answers[i].State = own
			continue
		}
		asking.Go(func() { answers[i].State, answers[i].Err = s.hello(ctx, p.URL) })
	}
	asking.Wait()
	return answers
}

// Survey asks all the servers, for a caller that is not one of them.
func Survey(ctx context.Context, dialing peer.Dialing, all selfmanage.Peers) selfmanage.Survey {
	return surveyor{dialing: dialing, request: new(peerspb.HelloRequest)}.ask(ctx, all, new(peerspb.State))
}

var errNoPeersFlag = errors.New("it runs without --peers")

// hello calls one server. Each call has a connection of its own, and so resolves the name anew.
func (s surveyor) hello(ctx context.Context, url string) (*peerspb.State, error) {
	ctx, cancel := context.WithTimeout(ctx, helloTimeout)
	defer cancel()
	conn, err := s.dialing.Dial(url)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	switch state, err := peerspb.NewPeersClient(conn).Hello(ctx, s.request); {
	case status.Code(err) == codes.Unimplemented:
		return nil, errNoPeersFlag
	case err != nil:
		return nil, plainError(err)
	case !slices.Contains(state.PeerUrls, url):
		// A cached address may have gone to another server.
		return nil, fmt.Errorf("%s at %s responds instead", state.Name, strings.Join(state.PeerUrls, ","))
	default:
		return state, nil
	}
}

// sourceAddress differs with each call, and a condition is logged whenever its text changes.
var sourceAddress = regexp.MustCompile(`\S+:\d+->`)

// plainError returns the error of a call without gRPC's wrapping, and without the source address.
func plainError(err error) error {
	return errors.New(sourceAddress.ReplaceAllString(reason.PlainText(status.Convert(err).Message()), ""))
}

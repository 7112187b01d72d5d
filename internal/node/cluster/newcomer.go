package cluster

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/wait"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/internal/rules/selfmanage"
	"github.com/keelson-io/keelson/internal/storage/datadir"
)

// newcomerBackoff is the pause between two attempts to found or join.
var newcomerBackoff = wait.Backoff{First: 100 * time.Millisecond, Max: 2 * time.Second}

const (
	// joinTimeout limits a request to join. The leader calls back, and may commit two changes of members.
	joinTimeout = 20 * time.Second
)

// Newcomer is a server with --peers that is empty, former or damaged. It waits until it may found or join a cluster, by the rules of
// package selfmanage. Meanwhile it answers surveys.
type Newcomer struct {
	peerspb.UnimplementedPeersServer
	o     Options
	rank  int
	phase peerspb.State_Phase
	terms string
	// remains describes damaged data. It is nil if there are none, or if the operator has given them up.
	remains *selfmanage.Remains
	// files is the result of listFiles from before remains was read.
	files string

	closePort func()
	opened    time.Time
	calls     memberCalls

	mu      sync.Mutex
	nonce   uint64
	joining bool
}

// NewNewcomer opens the peer port. It needs no Metrics and no ClientURLs. The caller must call Close.
func NewNewcomer(ctx context.Context, o Options, former bool) (*Newcomer, error) {
	n := &Newcomer{o: o, phase: peerspb.State_EMPTY}
	if former {
		n.phase = peerspb.State_FORMER
	}
	return n, n.open(ctx)
}

func (n *Newcomer) open(ctx context.Context) error {
	o := n.o
	n.rank = o.Peers.Rank(o.Flags.Name)
	n.nonce = rand.Uint64()
	n.terms = fmt.Sprintf("--peers=%v --initial-size=%d --restore-if-empty=%t", o.Peers, o.initialSize(), o.Flags.RestoreIfEmpty)
	refuse := func(_ any, stream grpc.ServerStream) error {
		n.calls.note(stream)
		return status.Errorf(codes.Unavailable, "%s is no member, and waits to found or join a cluster", o.Flags.Name)
	}
	var err error
	n.closePort, err = servePeerPort(ctx, o, refuse, func(g *grpc.Server) { peerspb.RegisterPeersServer(g, n) })
	n.opened = time.Now()
	return err
}

// Close closes the peer port.
func (n *Newcomer) Close() { n.closePort() }

// Hello implements peerspb.PeersServer.
func (n *Newcomer) Hello(ctx context.Context, r *peerspb.HelloRequest) (*peerspb.State, error) {
	if r.Member != 0 {
		n.calls.noteFrom(ctx)
	}
	return n.state(), nil
}

func (n *Newcomer) state() *peerspb.State {
	n.mu.Lock()
	defer n.mu.Unlock()
	return &peerspb.State{
		Phase: n.phase, Name: n.o.Flags.Name, PeerUrls: n.o.ownURLs(), Nonce: n.nonce, Joining: n.joining, Terms: n.terms,
	}
}

// setJoining takes a new nonce, and returns it.
func (n *Newcomer) setJoining(joining bool) uint64 {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.nonce = rand.Uint64()
	n.joining = joining
	return n.nonce
}

// Await returns the admission to a cluster, or nil if this server must found one. Old data are set aside after the admission.
// Await passes each reason for waiting to the callback.
func (n *Newcomer) Await(ctx context.Context, waits func(reason error)) (*peerspb.Admission, error) {
	for start := time.Now(); ; {
		admission, reason := n.attempt(ctx)
		switch {
		case ctx.Err() != nil:
			return nil, ctx.Err()
		case reason == nil && n.phase != peerspb.State_EMPTY:
			n.o.Logger.Warn("the data of the removed member are set aside; you may delete them", "kept", datadir.MemberDir(n.o.Flags.DataDir)+datadir.AsideSuffix)
			return admission, n.o.Flags.SetAside()
		case reason == nil:
			return admission, nil
		}
		waits(reason)
		wait.Sleep(ctx, newcomerBackoff.PollPause(time.Since(start)))
	}
}

func (n *Newcomer) survey(ctx context.Context) selfmanage.Survey {
	return surveyor{n.o.Dialing, new(peerspb.HelloRequest)}.ask(ctx, n.o.Peers, n.state())
}

// attempt returns an admission, or the reason to wait. If it returns neither, this server may found.
func (n *Newcomer) attempt(ctx context.Context) (*peerspb.Admission, error) {
	if n.rank < 0 {
		return nil, selfmanage.NotListed(n.o.Flags.Name)
	}
	if n.remains != nil {
		return n.attemptDamaged(ctx)
	}
	first := n.survey(ctx)
	switch led, err := first.Led(); {
	case err != nil:
		return nil, err
	case led != nil:
		return n.join(ctx, led)
	case first.HasMember():
		return nil, Transient{errors.New(first.Outage(0).Advice)}
	}
	if err := first.Vacant(n.terms); err != nil {
		if n.o.Flags.RestoreIfEmpty && slices.ContainsFunc(first, func(a selfmanage.Answer) bool { return a.State == nil }) {
			err = fmt.Errorf("%w. %s", err, selfmanage.RestoreAlone)
		}
		return nil, Transient{err}
	}
	if n.rank > 0 {
		return nil, Transient{fmt.Errorf("all peers are empty, and %s founds the cluster: see its log", n.o.Peers[0].Name)}
	}
	if from, ok := n.calls.recent(); ok {
		return nil, Transient{fmt.Errorf("all of --peers are empty, but a member at %s calls this server, so a cluster exists: add its members to --peers", from)}
	}
	if time.Since(n.opened) < callInterval {
		return nil, Transient{errListening}
	}
	return nil, selfmanage.MayFound(first, n.survey(ctx), n.terms)
}

// Transient marks a reason to wait that is normal for some seconds, for example during an election or while the peers start.
type Transient struct{ error }

// join asks the leader that a member knows.
func (n *Newcomer) join(ctx context.Context, led *peerspb.State) (*peerspb.Admission, error) {
	self := n.o.Peers[n.rank]
	if led.Wanted > 0 {
		if err := selfmanage.CheckWanted(self.Name, n.rank, int(led.Wanted)); err != nil {
			return nil, err
		}
	}
	urls := led.PeerUrls
	if led.Leader != led.Member {
		i := slices.IndexFunc(led.Members, func(m *peerspb.Member) bool { return m.Id == led.Leader })
		if i < 0 || len(led.Members[i].PeerUrls) == 0 {
			return nil, Transient{fmt.Errorf("%s does not know the leader's URL yet", led.Name)}
		}
		urls = led.Members[i].PeerUrls
	}
	conn, err := n.o.Dialing.Dial(urls...)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	admission, err := peerspb.NewPeersClient(conn).Join(ctx, &peerspb.JoinRequest{
		Cluster: led.Cluster, Name: self.Name, PeerUrl: self.URL, Rank: uint32(n.rank), Nonce: n.setJoining(true),
	})
	if err == nil {
		return admission, nil
	}
	n.setJoining(false)
	if status.Code(err) == codes.Unimplemented {
		return nil, fmt.Errorf("the leader at %s admits nobody: %w", urls[0], errNoPeersFlag)
	}
	return nil, Transient{fmt.Errorf("the leader at %s has not admitted this server: %w", urls[0], plainError(err))}
}

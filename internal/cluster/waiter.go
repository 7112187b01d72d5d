package cluster

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	grpcpeer "google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/protocol/peerspb"
	"github.com/keelson-io/keelson/server/datastore"
	"github.com/keelson-io/keelson/server/listen"
	"github.com/keelson-io/keelson/server/peer"
	"github.com/keelson-io/keelson/server/peer/peerpb"
	"github.com/keelson-io/keelson/server/selfmanage"
	"github.com/keelson-io/keelson/server/start"
)

// This file has what a server does on the peer port while it is no running member. Package start decides when.

const (
	// joinTimeout limits a request to join. The leader calls back, and may commit two changes of members.
	joinTimeout = 20 * time.Second
	// waiterStopTimeout is short, because the callers of a server that is no member ask again.
	waiterStopTimeout = time.Millisecond
)

// A Waiter serves the peer port of a server that waits. It answers surveys, refuses all other calls, and notes those of running members.
type Waiter struct {
	peerspb.UnimplementedPeersServer
	// Close closes the port.
	Close func()
	// called gets the cluster ID of each member with data that calls. Optional.
	called func(cluster uint64)

	refusal atomic.Pointer[error]
	opened  time.Time
	state   atomic.Pointer[peerspb.State]
	call    atomic.Pointer[memberCall] // the last one
}

type memberCall struct {
	from string
	at   time.Time
}

// OpenWaiter opens the peer port. It needs no Metrics and no ClientURLs. Without a state the Waiter refuses surveys too.
func OpenWaiter(ctx context.Context, o Options, state *peerspb.State, refusal error) (*Waiter, error) {
	w := new(Waiter)
	if state != nil {
		state.Nonce = rand.Uint64()
		w.state.Store(state)
	}
	return openWaiter(ctx, o, w, refusal)
}

func openWaiter(ctx context.Context, o Options, w *Waiter, refusal error) (*Waiter, error) {
	listeners, err := o.Listen()
	if err != nil {
		return nil, err
	}
	w.opened = time.Now()
	w.Refuse(refusal)
	g := grpc.NewServer(append(peer.ServerOptions(), grpc.Creds(peer.Credentials(listen.Credentials())), grpc.UnknownServiceHandler(w.refuse))...)
	if w.State() != nil {
		peerspb.RegisterPeersServer(g, w)
	}
	server := listen.NewServer(listen.ServerOptions{Listeners: listeners, Name: "peer", Log: o.Logger, GRPC: g, StopTimeout: waiterStopTimeout})
	ctx, stop := context.WithCancel(ctx)
	var serving sync.WaitGroup
	serving.Go(func() {
		if err := server.Run(ctx); err != nil && ctx.Err() == nil {
			o.Logger.Error("the peer port has failed", "error", err)
		}
	})
	w.Close = func() { stop(); serving.Wait() }
	return w, nil
}

// Refuse changes the error with which the Waiter answers.
func (w *Waiter) Refuse(with error) { w.refusal.Store(&with) }

func (w *Waiter) refuse(_ any, stream grpc.ServerStream) error {
	method, _ := grpc.MethodFromServerStream(stream)
	if cluster, ok := peer.CallerWithData(stream.Context()); ok && method == peerpb.Peer_Messages_FullMethodName {
		w.noteCall(stream.Context())
		if w.called != nil {
			w.called(cluster)
		}
	}
	return *w.refusal.Load()
}

// Hello implements peerspb.PeersServer.
func (w *Waiter) Hello(ctx context.Context, r *peerspb.HelloRequest) (*peerspb.State, error) {
	if r.Member != 0 {
		w.noteCall(ctx)
	}
	return w.State(), nil
}

// State returns the server's answer to a survey.
func (w *Waiter) State() *peerspb.State { return w.state.Load() }

func (w *Waiter) noteCall(ctx context.Context) {
	if from, ok := grpcpeer.FromContext(ctx); ok {
		w.call.Store(&memberCall{from.Addr.String(), time.Now()})
	}
}

// Heard returns start.Heard.Listened and start.Heard.Caller.
func (w *Waiter) Heard() (listened time.Duration, caller string) {
	if call := w.call.Load(); call != nil && time.Since(call.at) < start.CallInterval {
		caller = call.from
	}
	return time.Since(w.opened), caller
}

// setJoining takes a new nonce, and returns it.
func (w *Waiter) setJoining(joining bool) uint64 {
	state := proto.CloneOf(w.State())
	state.Nonce = rand.Uint64()
	state.Joining = joining
	w.state.Store(state)
	return state.Nonce
}

// AskToJoin carries out the call of start.AskToJoin. An error is a reason to wait.
func (w *Waiter) AskToJoin(ctx context.Context, o Options, step start.Step) (*peerspb.Admission, error) {
	conn, err := o.Dialing.Dial(step.LeaderURLs...)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()
	f := &o.Flags
	// Clients may have seen the revisions of the data that this server gives up. The leader reads them in this state, and raises its own
	// revision above them, so that no revision is used twice.
	if own := readSupersession(f.DataDir).GetOwn(); own.GetCluster() == step.Cluster {
		state := proto.CloneOf(w.State())
		state.Revision, state.Lineage = own.GetRevision(), own.GetLineage()
		w.state.Store(state)
	}
	admission, err := peerspb.NewPeersClient(conn).Join(ctx, &peerspb.JoinRequest{
		Cluster: step.Cluster, Name: f.Name, PeerUrl: f.ownURLs()[0], Rank: uint32(f.Peers().Rank(f.Name)), Nonce: w.setJoining(true),
	})
	if err == nil {
		return admission, nil
	}
	w.setJoining(false)
	if status.Code(err) == codes.Unimplemented {
		return nil, fmt.Errorf("the leader at %s admits nobody: %w", step.LeaderURLs[0], errNoPeersFlag)
	}
	return nil, start.Transient{Why: fmt.Errorf("the leader at %s has not admitted this server: %w", step.LeaderURLs[0], plainError(err))}
}

// AskPeers surveys --peers for a server that is no running member. own is its state, and end is that of damaged data. Both may be nil.
func AskPeers(ctx context.Context, o Options, own *peerspb.State, end *peerspb.End) selfmanage.Survey {
	f := &o.Flags
	all := f.Peers()
	if all.Rank(f.Name) < 0 {
		all = append(slices.Clone(all), selfmanage.Peer{Name: f.Name, URL: f.ownURLs()[0]})
	}
	return surveyor{o.Dialing, &peerspb.HelloRequest{End: end}}.ask(ctx, all, cmp.Or(own, &peerspb.State{PeerUrls: f.ownURLs()}))
}

// Founders checks --initial-cluster, and returns it without answers.
func Founders(ctx context.Context, f Flags) (*start.Founders, error) {
	if err := f.VerifyBootstrap(ctx, f.Machine); err != nil {
		return nil, err
	}
	initial, self, err := datastore.Founding(&f.Founding)
	if err != nil {
		return nil, err
	}
	founders := &start.Founders{Cluster: initial.ClusterID}
	for _, m := range slices.SortedFunc(slices.Values(initial.Members), func(a, b *pb.Member) int { return strings.Compare(a.Name, b.Name) }) {
		if m.ID == self {
			founders.Self = m
		} else {
			founders.Others = append(founders.Others, m)
		}
	}
	return founders, nil
}

// AskMembers asks all these servers for their member lists, because some may lag.
func AskMembers(ctx context.Context, dialing peer.Dialing, members []*pb.Member) []start.Answer {
	answers := make([]start.Answer, len(members))
	var asking sync.WaitGroup
	for i, m := range members {
		asking.Go(func() {
			view, err := dialing.Members(ctx, m.PeerURLs)
			answers[i] = start.Answer{Member: m, View: view, Vacant: vacantMembersIn(err)}
			if err != nil { // the last line is about the last URL
				text := reason.PlainText(err.Error())
				answers[i].Silence = text[strings.LastIndexByte(text, '\n')+1:]
			}
		})
	}
	asking.Wait()
	return answers
}

// VacantRefusal returns a vacant member's answer to every call.
func VacantRefusal(v start.Vacant) error {
	s := status.Newf(codes.Unavailable, "member %x has no data, and waits to restore cluster %x", v.Member, v.Cluster)
	if detailed, err := s.WithDetails(&peerspb.Vacant{Member: v.Member, Cluster: v.Cluster}); err == nil {
		s = detailed
	}
	return s.Err()
}

// vacantMembersIn returns the vacant members in an error of peer.Dialing.Members, which joins the errors of several URLs.
func vacantMembersIn(err error) (all []start.Vacant) {
	switch err := err.(type) {
	case interface{ GRPCStatus() *status.Status }:
		for _, detail := range err.GRPCStatus().Details() {
			if v, ok := detail.(*peerspb.Vacant); ok {
				all = append(all, start.Vacant{Member: v.Member, Cluster: v.Cluster})
			}
		}
	case interface{ Unwrap() error }:
		return vacantMembersIn(err.Unwrap())
	case interface{ Unwrap() []error }:
		for _, one := range err.Unwrap() {
			all = append(all, vacantMembersIn(one)...)
		}
	}
	return all
}

package peer

import (
	"context"
	"errors"
	"io"
	"math"
	"sync"
	"time"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/server/peer/peerpb"
)

// Service handles the calls of other members. The methods are called concurrently, and can get the caller's ID with From(ctx).
// Errors are sent to the caller, so they should be gRPC status errors.
type Service interface {
	// Deliver takes ownership of one Raft message. The messages of a connection are delivered one at a time, so blocking delays
	// later messages, including heartbeats. An error ends the stream. Return nil if Raft merely ignores the message.
	Deliver(ctx context.Context, m *raftpb.Message) error
	// Copy passes the database's rows to the callback, which blocks while the receiver is slow. The rows must include every change
	// that the database had when Copy was called.
	Copy(ctx context.Context, send func(*peerpb.CopyChunk) error) error
	// Renew renews a lease on the leader. It returns the TTL and the renewal's position in the log.
	Renew(ctx context.Context, lease int64) (ttl, position int64, err error)
	// Answer executes a forwarded client request. It need not set the answer's ID. An error becomes the answer's status.
	Answer(ctx context.Context, c *peerpb.Call) (*peerpb.Answer, error)
	// Publish records the caller's name and client URLs on the leader.
	Publish(ctx context.Context, name string, clientURLs []string) error
	// Hashes returns the hashes of the log at the given positions. It omits positions that are not in memory.
	Hashes(ctx context.Context, positions []int64) ([]*peerpb.PositionHash, error)
	// Located receives the caller's URLs and the log position that set them. Located must not block.
	// The URLs are well-formed, but may be unreachable.
	Located(ctx context.Context, urls []string, position int64)
}

// Register registers svc with g, which must have a Guard's interceptors. Closing the given channel ends the open streams. If the
// channel is nil, a message stream ends only when its connection closes.
func Register(g *grpc.Server, svc Service, stopping <-chan struct{}) {
	peerpb.RegisterPeerServer(g, &server{svc: svc, stopping: stopping})
}

const (
	// streamWindow and connWindow are the flow control windows of HTTP/2.
	streamWindow = 8 << 20
	connWindow   = 16 << 20
	// bufferSize is how much one system call reads or writes at most.
	bufferSize = 32 << 10
	// The server sends a keep-alive message every pulseTime. The client closes a connection that is silent for maxSilence.
	pulseTime  = time.Second
	maxSilence = 5 * time.Second
	// pingTime and pingTimeout configure gRPC's pings, which let the server detect a dead client.
	// pingTime is the shortest interval that gRPC allows for clients.
	pingTime    = 10 * time.Second
	pingTimeout = 5 * time.Second
)

// ServerOptions returns the gRPC options for a peer port. They lift the limits on message sizes and on the number of streams.
// They also set large flow control windows and allow frequent pings.
func ServerOptions() []grpc.ServerOption {
	return []grpc.ServerOption{
		grpc.MaxRecvMsgSize(math.MaxInt32),
		grpc.MaxSendMsgSize(math.MaxInt32),
		grpc.MaxConcurrentStreams(math.MaxUint32),
		grpc.NumStreamWorkers(0), // streams are few and long-lived
		grpc.StaticStreamWindowSize(streamWindow),
		grpc.StaticConnWindowSize(connWindow),
		grpc.ReadBufferSize(bufferSize),
		grpc.WriteBufferSize(bufferSize),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: pingTime / 4, PermitWithoutStream: true}),
		grpc.KeepaliveParams(keepalive.ServerParameters{Time: pingTime, Timeout: pingTimeout}),
	}
}

type server struct {
	peerpb.UnimplementedPeerServer
	svc      Service
	stopping <-chan struct{}
}

var errStopping = status.Error(codes.Unavailable, "the member is stopping")

// Messages passes a member's Raft messages to Service.Deliver. It calls Deliver on the handler's goroutine, so that a stopping gRPC
// server waits for the call. Another goroutine reads ahead.
func (s *server) Messages(stream messages) error {
	c, ok := stream.Context().Value(callerKey{}).(caller)
	if !ok || c.from == 0 {
		return status.Error(codes.FailedPrecondition, "messages without a sender")
	}
	// The header tells the caller that the stream was accepted.
	if err := stream.SendHeader(metadata.Pairs(keyFrom, hex(c.to), keyVersion, release.Version())); err != nil {
		return err
	}
	var beating sync.WaitGroup
	defer beating.Wait()
	done := make(chan struct{})
	defer close(done)
	beating.Go(func() { pulse(stream, done) })
	received, failed := readAhead(stream.Context(), stream.Recv)
	for {
		select {
		case m := <-received:
			s.locate(stream.Context(), m.GetAt())
			if err := s.deliver(stream.Context(), c, m.GetRaft()); err != nil {
				receiveFailed(stream.Context())
				return err
			}
		case err := <-failed:
			if errors.Is(err, io.EOF) {
				return nil
			}
			return err
		case <-s.stopping:
			return errStopping
		}
	}
}

type messages = grpc.BidiStreamingServer[peerpb.Message, peerpb.Pulse]

// pulse sends keep-alive messages to the caller, even while Deliver blocks. The messages are tiny, so Send does not block.
func pulse(stream messages, done <-chan struct{}) {
	ticker := time.NewTicker(pulseTime)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
			if stream.Send(&peerpb.Pulse{}) != nil {
				return
			}
		case <-done:
			return
		}
	}
}

// readAhead calls recv on a new goroutine until recv fails or ctx ends. The returned channels deliver the messages and the error.
func readAhead[M any](ctx context.Context, recv func() (M, error)) (<-chan M, <-chan error) {
	received, failed := make(chan M), make(chan error, 1)
	go func() {
		for {
			m, err := recv()
			if err != nil {
				failed <- err
				return
			}
			select {
			case received <- m:
			case <-ctx.Done():
				return
			}
		}
	}()
	return received, failed
}

// locate passes the caller's announced URLs to the Service, if they are valid.
func (s *server) locate(ctx context.Context, at *peerpb.Whereabouts) {
	if at == nil {
		return
	}
	if _, err := parseURLs(at.GetPeerUrls()); err == nil {
		s.svc.Located(ctx, at.GetPeerUrls(), at.GetPosition())
	}
}

func (s *server) deliver(ctx context.Context, c caller, messages []*raftpb.Message) error {
	for _, m := range messages {
		if err := checkMessage(c, m); err != nil {
			return err
		}
		if err := s.svc.Deliver(ctx, m); err != nil {
			return err
		}
	}
	return nil
}

// checkMessage rejects local and unknown message types, and messages with the wrong sender or recipient.
func checkMessage(c caller, m *raftpb.Message) error {
	// MsgTransferLeader may have any From field. When a follower forwards that message, the field names the next leader, not the sender.
	foreign := m.GetFrom() != c.from && m.GetType() != raftpb.MsgTransferLeader
	_, known := raftpb.MessageType_name[int32(m.GetType())]
	switch {
	case !known || raft.IsLocalMsg(m.GetType()):
		return status.Errorf(codes.InvalidArgument, "%v is no message between members", m.GetType())
	case m.GetTo() != c.to || foreign:
		return status.Errorf(codes.InvalidArgument, "%v from %x to %x, sent by %x to %x", m.GetType(), m.GetFrom(), m.GetTo(), c.from, c.to)
	}
	return nil
}

func (s *server) Copy(_ *peerpb.CopyRequest, stream grpc.ServerStreamingServer[peerpb.CopyChunk]) error {
	ctx, cancel := context.WithCancelCause(stream.Context())
	defer cancel(nil)
	go func() {
		select {
		case <-s.stopping:
			cancel(errStopping)
		case <-ctx.Done():
		}
	}()
	err := s.svc.Copy(ctx, stream.Send)
	if err != nil && errors.Is(context.Cause(ctx), errStopping) {
		return errStopping
	}
	return err
}

func (s *server) Renew(ctx context.Context, r *peerpb.RenewRequest) (*peerpb.RenewResponse, error) {
	ttl, position, err := s.svc.Renew(ctx, r.GetLease())
	if err != nil {
		return nil, err
	}
	return &peerpb.RenewResponse{Ttl: ttl, Position: position}, nil
}

func (s *server) Publish(ctx context.Context, r *peerpb.PublishRequest) (*peerpb.PublishResponse, error) {
	if err := s.svc.Publish(ctx, r.GetName(), r.GetClientUrls()); err != nil {
		return nil, err
	}
	return &peerpb.PublishResponse{}, nil
}

func (s *server) Hashes(ctx context.Context, r *peerpb.HashesRequest) (*peerpb.HashesResponse, error) {
	hashes, err := s.svc.Hashes(ctx, r.GetPositions())
	if err != nil {
		return nil, err
	}
	return &peerpb.HashesResponse{Hashes: hashes}, nil
}

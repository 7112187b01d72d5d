package peer

import (
	"context"
	"log/slog"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/release"
	"github.com/keelson-io/keelson/internal/base/reminder"
	"github.com/keelson-io/keelson/server/peer/peerpb"
)

// GuardOptions configures a Guard.
type GuardOptions struct {
	// Cluster is the cluster's ID, and Self is this member's ID.
	Cluster, Self uint64
	// Origin identifies the log that the cluster started with, such as a restored snapshot. It is 0 if the cluster started empty.
	Origin uint64
	// Removed reports whether a member was removed from the cluster. It is called concurrently, for every call and message. It must
	// return false for an unknown member, which may have just been added.
	Removed func(id uint64) bool
	// HadEntries reports whether a member is known to have had Raft entries. If such a member claims to have none, it has lost its
	// data, and the Guard refuses its call with ErrLostData. Optional.
	HadEntries func(id uint64) bool
	// TooOld reports whether a member runs a release before 0.6. It is called like Removed. Set it to Network.TooOld. Optional.
	TooOld func(id uint64) bool
	// Published is called for each admitted call of a member whose own store has its client URLs. It must not block. Optional.
	Published func(id, began uint64)
	// Count returns the Counter for the traffic with a member. Optional.
	Count func(id uint64) Counter
	// Seen is called when a member opens a message stream, which shows that the member is up. Seen must not block. Optional.
	// Set it to Network.Retry to reconnect to that member at once.
	Seen func(id uint64)
	// Logger receives a line about messages that were damaged on their way. Optional.
	Logger *slog.Logger
}

// Guard admits calls from members of the cluster. Other callers may only list the members. Every service on the peer port must use
// the Guard's interceptors.
type Guard struct {
	o       GuardOptions
	damaged reminder.Reminder
}

// NewGuard returns a Guard. It holds no resources.
func NewGuard(o GuardOptions) *Guard {
	return &Guard{o: o}
}

// Unary is a grpc.UnaryServerInterceptor.
func (g *Guard) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if info.FullMethod == pb.Cluster_MemberList_FullMethodName {
		if err := grpc.SetHeader(ctx, memberListHeader()); err != nil {
			return nil, err
		}
	}
	c, err := g.admit(ctx, info.FullMethod)
	if err != nil {
		return nil, err
	}
	return next(context.WithValue(ctx, callerKey{}, c), req)
}

// Stream is a grpc.StreamServerInterceptor. The stream of a member that is removed or too old ends at its next message.
func (g *Guard) Stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
	c, err := g.admit(ss.Context(), info.FullMethod)
	if err != nil {
		return err
	}
	if g.o.Seen != nil && info.FullMethod == peerpb.Peer_Messages_FullMethodName {
		g.o.Seen(c.from)
	}
	return next(srv, &guarded{ServerStream: ss, guard: g, from: c.from, ctx: context.WithValue(ss.Context(), callerKey{}, c)})
}

func (g *Guard) admit(ctx context.Context, method string) (caller, error) {
	c, identified, err := readCaller(ctx)
	switch {
	case err != nil:
		return c, err
	case !identified && method == pb.Cluster_MemberList_FullMethodName:
		// Admit this anonymous call, and return GuardOptions.Origin in a header. A new server needs that value to join the cluster.
		return c, grpc.SetHeader(ctx, metadata.Pairs(keyOrigin, hex(g.o.Origin)))
	case !identified:
		return c, status.Errorf(codes.FailedPrecondition, "only members of the cluster may call %s here", method)
	case c.cluster != g.o.Cluster:
		return c, refuse(peerpb.Refusal_CLUSTER, "request cluster ID mismatch: got %x, want %x", c.cluster, g.o.Cluster)
	case c.to != g.o.Self:
		return c, refuse(peerpb.Refusal_MEMBER, "request member ID mismatch: got %x, want %x", c.to, g.o.Self)
	case c.from == 0 || c.from == g.o.Self:
		return c, status.Errorf(codes.FailedPrecondition, "a request from the member %x to %x", c.from, c.to)
	}
	if err := g.checkMember(c.from); err != nil {
		return c, err
	}
	if c.origin != g.o.Origin {
		return c, refuse(peerpb.Refusal_ORIGIN, "request origin mismatch: got %x, want %x", c.origin, g.o.Origin)
	}
	if c.noEntries && g.o.HadEntries != nil && g.o.HadEntries(c.from) {
		return c, refuse(peerpb.Refusal_BEGUN, "%x has been here before", c.from)
	}
	if c.published != 0 && g.o.Published != nil {
		g.o.Published(c.from, c.published)
	}
	g.count(ctx, c.from)
	return c, nil
}

func (g *Guard) checkMember(from uint64) error {
	switch {
	case from == 0:
	case g.o.Removed != nil && g.o.Removed(from):
		return refuse(peerpb.Refusal_REMOVED, "%v: %x", ErrRemoved, from)
	case g.o.TooOld != nil && g.o.TooOld(from): // the old member logs these words
		return status.Error(codes.FailedPrecondition, release.TooOld("the member "+hex(from)).Error())
	}
	return nil
}

// guarded is a stream that checks after each message whether the caller is still admitted, and whether Raft entries are damaged.
type guarded struct {
	grpc.ServerStream
	guard *Guard
	from  uint64
	ctx   context.Context
}

func (s *guarded) Context() context.Context { return s.ctx }

func (s *guarded) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	if message, ok := m.(*peerpb.Message); ok {
		if err := s.guard.checkEntries(s.ctx, message); err != nil {
			return err
		}
	}
	return s.guard.checkMember(s.from)
}

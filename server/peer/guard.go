package peer

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"log/slog"
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/logging"
	"github.com/keelson-io/keelson/internal/base/release"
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
	damaged logging.Reminder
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

// The metadata keys of a call. IDs are in hex.
const (
	keyCluster   = "keelson-cluster-id"
	keyFrom      = "keelson-from"
	keyTo        = "keelson-to"
	keyOrigin    = "keelson-origin"    // left out if it is 0
	keyNoEntries = "keelson-unbegun"   // present if the caller has never had a Raft entry
	keyPublished = "keelson-published" // NetworkOptions.Published, left out if it is 0
)

// caller is the metadata of a call between members.
type caller struct {
	cluster, from, to uint64
	origin            uint64
	noEntries         bool
	published         uint64
}

func hex(id uint64) string { return strconv.FormatUint(id, 16) }

// attach adds the metadata to ctx. It overwrites existing values, which may come from the client of a forwarded request.
func (c caller) attach(ctx context.Context) context.Context {
	md, _ := metadata.FromOutgoingContext(ctx) // a copy
	if md == nil {
		md = metadata.MD{}
	}
	md.Set(keyVersion, release.Version())
	md.Set(keyCluster, hex(c.cluster))
	md.Set(keyFrom, hex(c.from))
	md.Set(keyTo, hex(c.to))
	md.Delete(keyOrigin)
	md.Delete(keyNoEntries)
	md.Delete(keyPublished)
	if c.noEntries {
		md.Set(keyNoEntries, "1")
	}
	if c.published != 0 {
		md.Set(keyPublished, hex(c.published))
	}
	if c.origin != 0 {
		md.Set(keyOrigin, hex(c.origin))
	}
	return metadata.NewOutgoingContext(ctx, md)
}

// readCaller parses the metadata of an incoming call. It returns false if the call has no IDs.
func readCaller(ctx context.Context) (caller, bool, error) {
	var c caller
	missing := 0
	for key, id := range map[string]*uint64{keyCluster: &c.cluster, keyFrom: &c.from, keyTo: &c.to} {
		values := metadata.ValueFromIncomingContext(ctx, key)
		if len(values) == 0 {
			missing++
			continue
		}
		var err error
		if *id, err = strconv.ParseUint(values[0], 16, 64); err != nil || len(values) > 1 {
			return c, true, status.Errorf(codes.InvalidArgument, "%s is not one id in hex: %q", key, values)
		}
	}
	switch missing {
	case 0:
		var originErr, publishedErr error
		c.noEntries = len(metadata.ValueFromIncomingContext(ctx, keyNoEntries)) > 0
		c.origin, originErr = readOptional(keyOrigin, metadata.ValueFromIncomingContext(ctx, keyOrigin))
		c.published, publishedErr = readOptional(keyPublished, metadata.ValueFromIncomingContext(ctx, keyPublished))
		return c, true, cmp.Or(originErr, publishedErr)
	case 3:
		return c, false, nil
	}
	return c, true, status.Errorf(codes.InvalidArgument, "a call between members needs %s, %s and %s", keyCluster, keyFrom, keyTo)
}

// CallerWithData returns the cluster ID of the member that makes a call. It returns false for an anonymous call, and for that of a
// founder that has no data yet. It needs no Guard.
func CallerWithData(ctx context.Context) (cluster uint64, ok bool) {
	c, identified, err := readCaller(ctx)
	isEmpty := c.noEntries && c.origin == 0
	return c.cluster, identified && err == nil && !isEmpty
}

// readOptional parses the values of a key that is left out if it is 0.
func readOptional(key string, values []string) (n uint64, err error) {
	if len(values) == 0 {
		return 0, nil
	}
	if n, err = strconv.ParseUint(values[0], 16, 64); err != nil || len(values) > 1 {
		return 0, status.Errorf(codes.InvalidArgument, "%s is not one number in hex: %q", key, values)
	}
	return n, nil
}

type callerKey struct{}

// From returns the ID of the calling member, as read by the Guard. It returns 0 for an anonymous call.
func From(ctx context.Context) uint64 {
	c, _ := ctx.Value(callerKey{}).(caller)
	return c.from
}

var (
	// ErrRemoved means that the peer considers this member removed from the cluster.
	ErrRemoved = errors.New("the member has been permanently removed from the cluster")
	// ErrOtherCluster means that the address belongs to another cluster.
	ErrOtherCluster = errors.New("the peer is of another cluster")
	// ErrOtherMember means that the address belongs to another member.
	ErrOtherMember = errors.New("the peer is another member")
	// ErrOtherOrigin means that the peer and this member started from different logs.
	ErrOtherOrigin = errors.New("the peer was restored from another snapshot than this member, or only one of the two was restored: restore the same file with the same binary and flags on all members")
	// ErrLostData means that this member has lost its data. This member has no Raft entries, but the peer knows that it had some.
	ErrLostData = errors.New("the peer knows this member as one that was there before")
	// ErrUnknownPeer means that the Network has no URLs for the member.
	ErrUnknownPeer = errors.New("no such peer")
)

// refusals maps a Guard's reason for refusing a call to the matching error.
var refusals = map[peerpb.Refusal_Reason]error{
	peerpb.Refusal_REMOVED: ErrRemoved,
	peerpb.Refusal_CLUSTER: ErrOtherCluster,
	peerpb.Refusal_MEMBER:  ErrOtherMember,
	peerpb.Refusal_ORIGIN:  ErrOtherOrigin,
	peerpb.Refusal_BEGUN:   ErrLostData,
}

// refuse makes the status of a refused call.
func refuse(reason peerpb.Refusal_Reason, format string, args ...any) error {
	s := status.Newf(codes.FailedPrecondition, format, args...)
	if detailed, err := s.WithDetails(&peerpb.Refusal{Reason: reason}); err == nil {
		s = detailed
	}
	return s.Err()
}

// refusedError is the gRPC status of a refused call. It unwraps to one of the errors above.
type refusedError struct {
	reason error
	status *status.Status
}

func (e *refusedError) Error() string              { return fmt.Sprintf("%v: %s", e.reason, e.status.Message()) }
func (e *refusedError) Unwrap() error              { return e.reason }
func (e *refusedError) GRPCStatus() *status.Status { return e.status }

// decodeRefusal converts a Guard's refusal to a refusedError. It returns other errors unchanged.
func decodeRefusal(err error) error {
	if status.Code(err) != codes.FailedPrecondition {
		return err
	}
	s := status.Convert(err)
	for _, detail := range s.Details() {
		if r, ok := detail.(*peerpb.Refusal); ok && refusals[r.GetReason()] != nil {
			return &refusedError{refusals[r.GetReason()], s}
		}
	}
	return err
}

// A checksum keeps damaged bytes from passing for intact ones on another member. TCP's own checksum has only 16 bits.

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// entriesChecksum returns the CRC-32C of the entries in the messages, or nil if there are none. Members of all versions must compute
// it alike. Each entry adds its term, index, type and length, as 8 little-endian bytes each, and then its data.
func entriesChecksum(messages []*raftpb.Message) *uint32 {
	var sum uint32
	var head []byte
	for _, m := range messages {
		for _, e := range m.GetEntries() {
			if head == nil {
				head = make([]byte, 4*8) // crc32 moves it to the heap, which a heartbeat should not pay for
			}
			for i, number := range [...]uint64{e.GetTerm(), e.GetIndex(), uint64(e.GetType()), uint64(len(e.GetData()))} {
				binary.LittleEndian.PutUint64(head[8*i:], number)
			}
			sum = crc32.Update(crc32.Update(sum, castagnoli, head), castagnoli, e.GetData())
		}
	}
	if head == nil {
		return nil
	}
	return new(sum)
}

// checkEntries returns an error if the entries in m fail its checksum. The error ends the stream, so the sender's Raft learns of
// the loss and sends the entries again.
func (g *Guard) checkEntries(ctx context.Context, m *peerpb.Message) error {
	if sum := entriesChecksum(m.GetRaft()); sum == nil && m.Checksum == nil || sum != nil && *sum == m.GetChecksum() {
		return nil
	}
	receiveFailed(ctx)
	if g.o.Logger != nil && g.damaged.Due("") {
		g.o.Logger.Warn("dropped Raft entries that were damaged on their way. If this repeats, check the network and the memory of both machines", "from", hex(From(ctx)))
	}
	return status.Error(codes.DataLoss, "Raft entries were damaged on their way")
}

package etcdv3

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/coreos/go-semver/semver"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/etcdfile"
	"github.com/keelson-io/keelson/sqllog"
)

type maintenanceServer struct {
	*Server
	pb.UnsafeMaintenanceServer
}

func (s *maintenanceServer) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	total, inUse, err := s.opts.Backend.Size(ctx)
	if err != nil {
		return nil, grpcError(fmt.Errorf("%w: %w", sqllog.ErrStorage, err))
	}
	c := s.opts.Cluster
	ix := s.opts.Store.Index()
	resp := &pb.StatusResponse{
		Header:           s.fill(nil),
		Version:          c.Version,
		Leader:           c.Leader(),
		RaftIndex:        uint64(ix.End.Position),
		RaftAppliedIndex: uint64(ix.End.Position),
		RaftTerm:         c.Term(),
		DbSize:           total,
		DbSizeInUse:      inUse,
		DbSizeQuota:      max(s.opts.QuotaBackendBytes, 0),
		StorageVersion:   StorageVersion,
		DowngradeInfo:    &pb.DowngradeInfo{},
	}
	if c.Raft != nil {
		resp.RaftIndex, resp.RaftAppliedIndex = c.Raft()
	}
	if s.relays() {
		resp.Version = cmp.Or(s.opts.Relay.Version(), resp.Version)
	}
	resp.IsLearner = s.learner()
	if resp.Leader == 0 {
		resp.Errors = append(resp.Errors, rpctypes.ErrNoLeader.Error())
	}
	for _, a := range ix.Alarms() {
		m := &pb.AlarmMember{MemberID: a.Member, Alarm: pb.AlarmType(a.Type)}
		resp.Errors = append(resp.Errors, m.String())
	}
	if err := s.failure(); err != nil {
		resp.Errors = append(resp.Errors, Explain(err))
	}
	return resp, nil
}

func (s *Server) failure() error {
	if s.opts.Failure != nil {
		return s.opts.Failure()
	}
	return s.opts.Store.Failure()
}

// StorageVersion is the version of etcd's storage schema that this server reports.
const StorageVersion = "3.7.0"

func (s *maintenanceServer) Alarm(ctx context.Context, r *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	resp, err := s.commit(ctx, r)
	if err != nil {
		return nil, err
	}
	alarm := resp.(*pb.AlarmResponse)
	alarm.Header = s.fill(alarm.Header)
	return alarm, nil
}

// reportFullDisk is a step, and not a part of the handler, because the leader answers the call and cannot see this server's disk.
func (s *Server) reportFullDisk(ctx context.Context, c *unaryCall) (any, error) {
	resp, err := c.next(ctx)
	if err == nil {
		s.addDiskFullAlarm(ctx, c.req, resp)
	}
	return resp, err
}

// addDiskFullAlarm adds NOSPACE to the alarm list that a client gets, if this server's disk is full. This makes "etcdctl
// endpoint health" report the full disk, as /health does. The alarm exists only in the response: an alarm in the log would
// stop writes on all members.
func (s *Server) addDiskFullAlarm(ctx context.Context, req, resp any) {
	r, ok := req.(*pb.AlarmRequest)
	list, _ := resp.(*pb.AlarmResponse)
	if !ok || list == nil || r.Action != pb.AlarmRequest_GET {
		return
	}
	if r.Alarm != pb.AlarmType_NONE && r.Alarm != pb.AlarmType_NOSPACE || !errors.Is(s.opts.Healthy(ctx), drivers.ErrNoSpace) {
		return
	}
	own := &pb.AlarmMember{MemberID: s.opts.Cluster.Member, Alarm: pb.AlarmType_NOSPACE}
	if !slices.ContainsFunc(list.Alarms, func(a *pb.AlarmMember) bool { return proto.Equal(a, own) }) {
		list.Alarms = append(list.Alarms, own)
	}
}

// Defragment first waits until the log entries that the last compaction made obsolete are deleted, so that their space can be freed.
// Scripts rely on this wait when they compact, defragment, and then disarm the NOSPACE alarm.
func (s *maintenanceServer) Defragment(ctx context.Context, _ *pb.DefragmentRequest) (*pb.DefragmentResponse, error) {
	s.opts.Logger.Info("starting defragment")
	if err := s.finishCompaction(ctx); err != nil && ctx.Err() == nil {
		s.opts.Logger.Warn("defragmenting before everything that compactions freed was deleted", "error", err)
	}
	if err := s.opts.Backend.Defragment(ctx); err != nil {
		return nil, grpcError(err)
	}
	s.opts.Logger.Info("finished defragment")
	return &pb.DefragmentResponse{}, nil
}

// finishCompaction waits until the compacted entries are deleted from the log. A long read or a snapshot can delay the deletion.
// So the wait takes at most half of the time until ctx's deadline. The other half is left for defragmenting.
func (s *maintenanceServer) finishCompaction(ctx context.Context) error {
	if deadline, ok := ctx.Deadline(); ok {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Until(deadline)/2)
		defer cancel()
	}
	return s.opts.Compactor.Finish(ctx)
}

// Hash returns the hash of the keys at the current revision. This differs from etcd, where Hash is for tests and covers the whole file.
func (s *maintenanceServer) Hash(ctx context.Context, _ *pb.HashRequest) (*pb.HashResponse, error) {
	h, err := s.opts.Store.HashKV(ctx, 0)
	if err != nil {
		return nil, grpcError(err)
	}
	return &pb.HashResponse{Header: s.fill(&pb.ResponseHeader{Revision: h.Current}), Hash: h.Sum}, nil
}

func (s *maintenanceServer) HashKV(ctx context.Context, r *pb.HashKVRequest) (*pb.HashKVResponse, error) {
	hash := s.opts.Store.HashKV
	if s.opts.ForMembers { // another member wants the hash of the local data
		hash = s.opts.Store.LocalHashKV
	}
	h, err := hash(ctx, r.Revision)
	if err != nil {
		return nil, grpcError(err)
	}
	return &pb.HashKVResponse{
		Header: s.fill(&pb.ResponseHeader{Revision: h.Current}),
		Hash:   h.Sum, CompactRevision: h.Compact, HashRevision: h.Revision,
	}, nil
}

// snapshotChunk is the number of snapshot bytes in one message. The number is a little below etcd's 32 KiB, so that the message
// fits gRPC's 32 KiB buffers. For a larger message, gRPC would take and clear a buffer of 1 MiB, on both the client and the server.
const snapshotChunk = 31 << 10

const (
	// maxSnapshots limits concurrent snapshots, since each takes disk space until the client has read the whole snapshot.
	maxSnapshots = 4
	// snapshotIdleCheck is how often a snapshot's progress is checked. Two checks in a row without progress end the stream.
	snapshotIdleCheck = 30 * time.Second
)

var errSnapshotUnread = status.Errorf(codes.DeadlineExceeded, "keelson: the client has read nothing of the snapshot for %v", 2*snapshotIdleCheck)

// Snapshot streams the database, and then sends its sha256 in a separate message. If the client stops reading, Send blocks until this
// handler returns. So another goroutine calls Send, which leaves the handler free to return.
func (s *maintenanceServer) Snapshot(_ *pb.SnapshotRequest, stream pb.Maintenance_SnapshotServer) error {
	select {
	case s.sending <- struct{}{}:
	default:
		return status.Errorf(codes.ResourceExhausted, "keelson: this server makes and sends no more than %d snapshots at once: try again when one of them is done", cap(s.sending))
	}
	var taken atomic.Int64 // the number of messages sent
	var done chan error
	err := s.makeSnapshot(stream.Context(), func(snap *etcdfile.Stream) {
		done = make(chan error, 1)
		go func() {
			defer func() { <-s.sending }()
			defer snap.Close()
			done <- contain.Call(stream.Context(), func() error { return s.send(snap, stream, &taken) })
		}()
	})
	if done == nil {
		<-s.sending
	}
	if err != nil {
		return err
	}
	tick := time.NewTicker(s.idleCheck)
	defer tick.Stop()
	for idle, last := 0, int64(0); idle < 2; idle++ {
		select {
		case err := <-done:
			return s.snapshotError(err)
		case <-tick.C:
		}
		if now := taken.Load(); now != last {
			idle, last = -1, now
		}
	}
	s.opts.Logger.Warn("a client does not read the database snapshot that it requested", "messages", taken.Load())
	return errSnapshotUnread
}

// makeSnapshot makes a snapshot, and calls start as soon as it can be read.
//
// With Shared.Share that is only when the snapshot is whole. So a slow reader holds no shared slot and no shared connection. And a
// long load on a host's Postgres may have to begin again, which a stream cannot.
func (s *maintenanceServer) makeSnapshot(ctx context.Context, start func(*etcdfile.Stream)) (err error) {
	if s.making == nil {
		if err = s.opts.Snapshots.Send(ctx, start); errors.Is(err, io.ErrClosedPipe) {
			return nil // the reader knows why it has left
		}
		return s.snapshotError(err)
	}
	var snap *etcdfile.Stream
	open := func() { snap, err = s.opts.Snapshots.Open(ctx) }
	if err := within(ctx, open, s.making.own, s.making.shared); err != nil {
		return err
	}
	if err != nil {
		return s.snapshotError(err)
	}
	start(snap)
	return nil
}

// send sends a snapshot, and counts the messages that have gone out.
func (s *maintenanceServer) send(snap *etcdfile.Stream, stream pb.Maintenance_SnapshotServer, taken *atomic.Int64) error {
	start := time.Now()
	left := snap.Size() - etcdfile.HashSize
	s.opts.Logger.Info("sending database snapshot to client", "total-bytes", left, "storage-version", etcdfile.StorageVersion)
	buf := make([]byte, snapshotChunk) // one buffer is enough, because Send copies it when it encodes the message
	for size := int64(0); ; {
		if size = min(left, snapshotChunk); size == 0 {
			size = etcdfile.HashSize
		}
		chunk := buf[:size]
		if _, err := io.ReadFull(snap, chunk); err != nil {
			return fmt.Errorf("read the snapshot: %w", err)
		}
		last := left == 0
		left = max(left-size, 0)
		if err := stream.Send(&pb.SnapshotResponse{RemainingBytes: uint64(left), Blob: chunk, Version: etcdfile.StorageVersion}); err != nil {
			return err
		}
		taken.Add(1)
		if last {
			s.opts.Logger.Info("successfully sent database snapshot to client", "total-bytes", snap.Size()-etcdfile.HashSize, "took", time.Since(start))
			return nil
		}
	}
}

// snapshotError converts a snapshot error to a gRPC error. An I/O error on the temporary snapshot file gets a Keelson-specific message,
// because etcd has no such file. Reporting it as NOSPACE or as a storage error would wrongly suggest that the store has failed.
func (s *maintenanceServer) snapshotError(err error) error {
	var file *fs.PathError
	var code codes.Code
	switch {
	case errors.Is(err, sqllog.ErrStorage):
		return grpcError(err)
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		code = codes.ResourceExhausted
	case errors.As(err, &file), errors.Is(err, io.ErrUnexpectedEOF):
		code = codes.Internal
	default:
		return grpcError(err)
	}
	s.opts.Logger.Error("cannot make a database snapshot; see --snapshot-dir", "error", err)
	return status.Errorf(code, "keelson: the snapshot's file cannot be made on the server: %v", err)
}

// errSlowTransfer is the error that etcd returns if a MoveLeader request times out or is canceled before the new leader takes over.
var errSlowTransfer = status.Error(codes.Unknown, "etcdserver: request timed out, leader transfer took too long")

// MoveLeader transfers the leadership to a voter. It does nothing if the target is already the leader.
func (s *maintenanceServer) MoveLeader(ctx context.Context, r *pb.MoveLeaderRequest) (*pb.MoveLeaderResponse, error) {
	leader := s.opts.Cluster.Leader()
	target := s.member(r.TargetID)
	switch {
	case s.opts.Cluster.Member != leader:
		return nil, rpctypes.ErrGRPCNotLeader
	case target == nil || target.IsLearner:
		return nil, rpctypes.ErrGRPCBadLeaderTransferee
	case r.TargetID == leader:
		return &pb.MoveLeaderResponse{}, nil
	case s.opts.Members == nil: // servers on a shared database have no leadership to transfer
		return nil, rpctypes.ErrGRPCBadLeaderTransferee
	}
	err := s.opts.Members.MoveLeader(ctx, r.TargetID)
	switch {
	case err != nil && ctx.Err() != nil, errors.Is(err, drivers.ErrNoQuorum):
		return nil, errSlowTransfer
	case err != nil:
		return nil, grpcError(err)
	}
	return &pb.MoveLeaderResponse{}, nil
}

// Downgrade never starts a downgrade, because the data are not in an etcd format.
// A VALIDATE request for the previous minor version still succeeds, as in etcd.
func (s *maintenanceServer) Downgrade(_ context.Context, r *pb.DowngradeRequest) (*pb.DowngradeResponse, error) {
	if _, known := pb.DowngradeRequest_DowngradeAction_name[int32(r.Action)]; !known {
		return nil, status.Error(codes.Unknown, "etcdserver: unknown method")
	}
	now := *semver.New(s.opts.Cluster.Version)
	ok := &pb.DowngradeResponse{Header: s.fill(nil), Version: fmt.Sprintf("%d.%d", now.Major, now.Minor)}
	if r.Action == pb.DowngradeRequest_CANCEL {
		return ok, nil
	}
	target, err := semver.NewVersion(r.Version)
	if err != nil {
		target, err = semver.NewVersion(r.Version + ".0")
	}
	switch {
	case err != nil:
		return nil, rpctypes.ErrGRPCWrongDowngradeVersionFormat
	case target.Major != now.Major || target.Minor != now.Minor-1 || r.Action != pb.DowngradeRequest_VALIDATE:
		return nil, rpctypes.ErrGRPCInvalidDowngradeTargetVersion
	}
	return ok, nil
}

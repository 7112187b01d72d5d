// Package history serves keelson.v1.History on the client port, for `keelson history` and `keelson rewind`. A member answers from
// its own log, without a leader. The client performs a rewind itself, with etcd transactions.
//
// A call reads the log in parts, as fast as the client receives them. A message holds about 128 KiB, unless a single value is larger.
// A call of Changes keeps one part in memory. A call of Rewound keeps all changed keys in memory, at most sqllog.MaxRewoundKeys.
//
// At most Options.AtOnce calls read the log at once; a call that waits for its client does not count. The number of open calls is
// limited too. A new call that waits too long at either limit fails.
package history

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/internal/base/contain"
	"github.com/keelson-io/keelson/internal/base/walltime"
	"github.com/keelson-io/keelson/internal/kube"
	"github.com/keelson-io/keelson/server/history/historypb"
	"github.com/keelson-io/keelson/sqllog"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Reader reads the history from the log.
type Reader interface {
	Extent(ctx context.Context) (sqllog.Extent, error)
	RevisionAt(ctx context.Context, e sqllog.Extent, unixMs int64) (rev, written int64, err error)
	Changes(ctx context.Context, e sqllog.Extent, w sqllog.Wanted, fn func([]sqllog.Change) error) error
	Rewound(ctx context.Context, e sqllog.Extent, rev int64, w sqllog.Wanted, fn func([]sqllog.Rewound) error) error
	// Hidden reports whether the range includes keys that the caller may not read.
	Hidden(ctx context.Context, keys mvcc.Range) bool
}

// Options configures a Service.
type Options struct {
	Store Reader
	// Cluster and Member are the IDs to report in responses.
	Cluster, Member uint64
	// AtOnce limits how many calls read the log at once. It also limits the open Rewound calls, which need much memory. Default: 2.
	AtOnce int
	// Streams is the maximum number of Changes calls in progress. Default: 16.
	Streams int
}

// Service implements keelson.v1.History.
type Service struct {
	historypb.UnimplementedHistoryServer
	o                Options
	turns            *semaphore.Weighted // limits the calls that read the log
	changing, rewind *limiter
}

// New makes a Service.
func New(o Options) *Service {
	o.AtOnce = cmp.Or(o.AtOnce, 2)
	o.Streams = cmp.Or(o.Streams, 16)
	return &Service{o: o, turns: semaphore.NewWeighted(int64(o.AtOnce)), changing: newLimiter(o.Streams), rewind: newLimiter(o.AtOnce)}
}

var errKeys = status.Error(codes.InvalidArgument, "keelson: the request names no keys")

// turn runs fn while holding the semaphore s.turns, which limits the calls that read the log.
// The semaphore is released during each send, so a slow client delays no other call.
func (s *Service) turn(ctx context.Context, c *call, fn func(send sender) error) error {
	first, cancel := context.WithTimeout(ctx, maxWait)
	defer cancel()
	if err := s.turns.Acquire(first, 1); err != nil {
		if ctx.Err() == nil {
			return errBusy
		}
		return err
	}
	held := true
	defer func() {
		if held {
			s.turns.Release(1)
		}
	}()
	return fn(func(message func() error) error {
		s.turns.Release(1)
		held = false
		err := c.send(message)
		if err == nil {
			err = s.turns.Acquire(ctx, 1)
			held = err == nil
		}
		return err
	})
}

type sender func(message func() error) error

func (s *Service) extentMessage(ctx context.Context, e sqllog.Extent, keys *historypb.Range) *historypb.Extent {
	return &historypb.Extent{
		ClusterId: s.o.Cluster, MemberId: s.o.Member, Revision: e.Rev, CompactRevision: e.Compact, CompleteRevision: e.Complete,
		Partial: s.o.Store.Hidden(ctx, mvcc.NewRange(keys.GetKey(), keys.GetRangeEnd())),
	}
}

// moment converts m to a revision, or to 0 if m is not set. If m is a time, the second result says when that revision was written.
// The error is ErrNotKept if m is a time before the first entry of the log.
func (s *Service) moment(ctx context.Context, e sqllog.Extent, m *historypb.Moment) (rev, written int64, err error) {
	switch at := m.GetAt().(type) {
	case *historypb.Moment_Revision:
		switch {
		case at.Revision < 1:
			return 0, 0, status.Error(codes.InvalidArgument, "keelson: there is no such revision")
		case at.Revision > e.Rev:
			return 0, 0, rpctypes.ErrGRPCFutureRev
		}
		return at.Revision, 0, nil
	case *historypb.Moment_UnixMs:
		if rev, written, err = s.o.Store.RevisionAt(ctx, e, at.UnixMs); err == nil && rev == 0 {
			// The time is before the first entry of the log. That does not prove that the store was empty then: a restore resets the
			// entries' times, and clocks can change. So return an error. A client that wants the empty store must ask for revision 1.
			err = fmt.Errorf("%w: it is complete only from revision %d on, which was written after that time", sqllog.ErrNotKept, e.Complete)
		}
		return rev, written, err
	}
	return 0, 0, nil
}

func wanted(keys *historypb.Range, except []*historypb.Range) sqllog.Wanted {
	w := sqllog.Wanted{Keys: mvcc.NewRange(keys.GetKey(), keys.GetRangeEnd())}
	for _, r := range except {
		w.Except = append(w.Except, mvcc.NewRange(r.GetKey(), r.GetRangeEnd()))
	}
	return w
}

// Changes implements historypb.HistoryServer.
func (s *Service) Changes(r *historypb.ChangesRequest, stream historypb.History_ChangesServer) error {
	if len(r.GetKeys().GetKey()) == 0 {
		return errKeys
	}
	ctx := stream.Context()
	return grpcError(s.changing.run(ctx, func(c *call) error {
		return s.turn(ctx, c, func(send sender) error { return s.changes(r, stream, send) })
	}))
}

func (s *Service) changes(r *historypb.ChangesRequest, stream historypb.History_ChangesServer, send sender) error {
	ctx := stream.Context()
	e, err := s.o.Store.Extent(ctx)
	if err != nil {
		return err
	}
	w := wanted(r.GetKeys(), r.GetExcept())
	w.Newest, w.Limit, w.KeysOnly = r.GetNewestFirst(), max(r.GetLimit(), 0), r.GetKeysOnly()
	w.Fold = int(r.GetFold())
	if prefix, namespace := string(r.GetNamespacePrefix()), string(r.GetNamespace()); namespace != "" {
		w.Only = func(key string) bool { return kube.InNamespace(prefix, key, namespace) }
	}
	since, _, err := s.moment(ctx, e, r.GetSince())
	if err != nil && !errors.Is(err, sqllog.ErrNotKept) { // ErrNotKept: Since is before the first entry, so send the whole log
		return err
	}
	w.From = since + 1
	if w.To, _, err = s.moment(ctx, e, r.GetUntil()); errors.Is(err, sqllog.ErrNotKept) {
		w.To = 1
	} else if err != nil {
		return err
	}
	if err := send(func() error {
		return stream.Send(&historypb.ChangesResponse{Extent: s.extentMessage(ctx, e, r.GetKeys())})
	}); err != nil {
		return err
	}
	err = s.o.Store.Changes(ctx, e, w, func(changes []sqllog.Change) error {
		resp := &historypb.ChangesResponse{Changes: make([]*historypb.Change, len(changes))}
		for i := range changes {
			resp.Changes[i] = Message(&changes[i])
		}
		return send(func() error { return stream.Send(resp) })
	})
	if err != nil {
		return err
	}
	// Tell the client again which revisions the log has. Old entries may have been deleted before this call could read them.
	now, err := s.o.Store.Extent(ctx)
	if err != nil {
		return err
	}
	now.Rev = e.Rev // later revisions were not sent
	now.Complete = min(now.Complete, now.Rev+1)
	return send(func() error {
		return stream.Send(&historypb.ChangesResponse{Extent: s.extentMessage(ctx, now, r.GetKeys())})
	})
}

// Message converts a change to its form in the API.
func Message(c *sqllog.Change) *historypb.Change {
	m := &historypb.Change{
		Key: []byte(c.Key), Value: c.Value, ModRevision: c.Main, Sub: c.Sub, CreateRevision: c.Create, Version: c.Count, Lease: c.Lease,
		UnixMs: c.Written, ValueGone: c.Gone, User: c.User, Certificate: c.Certificate, EndedLease: c.Cause.Lease,
		Folded: c.Folded, LastKey: []byte(c.LastKey),
	}
	switch c.Cause.Reason {
	case mvcc.LeaseRevoked:
		m.LeaseEnd = historypb.LeaseEnd_LEASE_END_REVOKED
	case mvcc.LeaseExpired:
		m.LeaseEnd = historypb.LeaseEnd_LEASE_END_EXPIRED
	}
	return m
}

// Rewound implements historypb.HistoryServer.
func (s *Service) Rewound(r *historypb.RewoundRequest, stream historypb.History_RewoundServer) error {
	if len(r.GetKeys().GetKey()) == 0 {
		return errKeys
	}
	ctx := stream.Context()
	return grpcError(s.rewind.run(ctx, func(c *call) error {
		return s.turn(ctx, c, func(send sender) error { return s.rewound(r, stream, send) })
	}))
}

func (s *Service) rewound(r *historypb.RewoundRequest, stream historypb.History_RewoundServer, send sender) error {
	ctx := stream.Context()
	e, err := s.o.Store.Extent(ctx)
	if err != nil {
		return err
	}
	first := &historypb.RewoundResponse{Extent: s.extentMessage(ctx, e, r.GetKeys())}
	if first.Revision, first.UnixMs, err = s.moment(ctx, e, r.GetTo()); err != nil {
		return err
	}
	if first.Revision == 0 {
		return status.Error(codes.InvalidArgument, "keelson: the request names no moment")
	}
	if err := e.Has(first.Revision); err != nil {
		return err
	}
	if err := send(func() error { return stream.Send(first) }); err != nil {
		return err
	}
	w := wanted(r.GetKeys(), r.GetExcept())
	for _, part := range r.GetContaining() {
		w.Containing = append(w.Containing, string(part))
	}
	return s.o.Store.Rewound(ctx, e, first.Revision, w, func(keys []sqllog.Rewound) error {
		resp := &historypb.RewoundResponse{Keys: make([]*historypb.Rewound, len(keys))}
		for i := range keys {
			k := &keys[i]
			resp.Keys[i] = &historypb.Rewound{
				Key: []byte(k.Key), Same: k.Same, LeaseEnded: k.LeaseEnded,
				Then: version(k.Then, k.Value, k.Written), Now: version(k.Now, nil, 0),
			}
		}
		return send(func() error { return stream.Send(resp) })
	})
}

func version(v mvcc.Version, value []byte, written int64) *historypb.Change {
	if v.Tombstone() {
		return nil
	}
	return Message(&sqllog.Change{Version: v, Value: value, Written: written})
}

func grpcError(err error) error {
	if d, ok := errors.AsType[*damage.Error](err); ok {
		return status.Error(codes.DataLoss, d.Message())
	}
	if d, ok := errors.AsType[*walltime.Doubt](err); ok {
		// The detail is the earliest candidate, for a client that needs only a revision of at least that age.
		earliest := &historypb.Moment{At: &historypb.Moment_Revision{Revision: d.From.Revision}}
		if s, failed := status.New(codes.InvalidArgument, err.Error()).WithDetails(earliest); failed == nil {
			return s.Err()
		}
	}
	switch {
	case err == nil:
		return nil
	case errors.Is(err, sqllog.ErrNotKept):
		return status.Error(codes.OutOfRange, err.Error())
	case errors.Is(err, sqllog.ErrTooMany):
		return status.Error(codes.ResourceExhausted, err.Error())
	case errors.Is(err, mvcc.ErrPermissionDenied):
		return rpctypes.ErrGRPCPermissionDenied
	case errors.Is(err, mvcc.ErrAuthOldRevision):
		return rpctypes.ErrGRPCAuthOldRevision
	case errors.Is(err, mvcc.ErrInvalidAuthToken):
		return rpctypes.ErrGRPCInvalidAuthToken
	case errors.Is(err, mvcc.ErrUserEmpty):
		return rpctypes.ErrGRPCUserEmpty
	case errors.Is(err, sqllog.ErrStopped):
		return rpctypes.ErrGRPCStopped
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		return status.FromContextError(err).Err()
	case errors.Is(err, sqllog.ErrStorage):
		return status.Error(codes.Unavailable, err.Error())
	}
	if _, ok := status.FromError(err); ok {
		return err
	}
	return status.Error(codes.Unknown, err.Error())
}

// limiter has a fixed number of slots for open calls. A client may stop reading, for example when its output is piped to a pager.
// That is harmless while slots are free. So the limiter ends that client's call only when another call needs the slot.
type limiter struct {
	slots       int
	sendTimeout time.Duration

	mu    sync.Mutex
	calls map[*call]bool
	left  chan struct{} // closed when a call releases its slot
}

// call is the holder of a slot.
type call struct {
	limiter *limiter
	// since is when the current send began, or zero between sends.
	since time.Time
	ended bool
	end   chan struct{} // closed when the call must give up its slot
}

const (
	// sendTimeout is how long one send may block before the call can lose its slot.
	// Most messages are small, so the timeout can be short.
	sendTimeout = 10 * time.Second
	// maxWait is how long a call may wait for a slot. The same limit applies the first time that the call waits to read the log.
	// This limit exceeds sendTimeout, so a waiting call can replace a blocked call.
	maxWait = 15 * time.Second
	// checkInterval is how often a waiting call tries to take the slot of a blocked call.
	checkInterval = time.Second
)

var (
	errBusy   = status.Errorf(codes.ResourceExhausted, "keelson: this server has been busy with other history requests for %v: try again later", maxWait)
	errUnread = status.Errorf(codes.ResourceExhausted, "keelson: the client has read nothing of the history for %v, and others wait", sendTimeout)
)

func newLimiter(slots int) *limiter {
	return &limiter{slots: slots, sendTimeout: sendTimeout, calls: map[*call]bool{}, left: make(chan struct{})}
}

// enter waits for a slot and takes it.
func (s *limiter) enter(ctx context.Context) (*call, error) {
	timeout := time.After(maxWait)
	check := time.Tick(min(checkInterval, s.sendTimeout))
	for {
		c, left := s.tryEnter()
		if c != nil {
			return c, nil
		}
		select {
		case <-left:
		case <-check:
		case <-timeout:
			return nil, errBusy
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// tryEnter takes a free slot. If all slots are taken, it returns a channel that is closed when a slot becomes free.
// In that case it also finds the call that has been blocked the longest. If that call has been blocked for sendTimeout, tryEnter ends it.
func (s *limiter) tryEnter() (*call, <-chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.calls) < s.slots {
		c := &call{limiter: s, end: make(chan struct{})}
		s.calls[c] = true
		return c, nil
	}
	var blocked *call
	for c := range s.calls {
		if !c.ended && !c.since.IsZero() && (blocked == nil || c.since.Before(blocked.since)) {
			blocked = c
		}
	}
	if blocked != nil && time.Since(blocked.since) >= s.sendTimeout {
		blocked.ended = true
		close(blocked.end)
	}
	return nil, s.left
}

func (c *call) leave() {
	s := c.limiter
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.calls, c)
	close(s.left)
	s.left = make(chan struct{})
}

// send runs fn. While fn runs, the call is marked as waiting for its client.
func (c *call) send(fn func() error) error {
	c.mark(time.Now())
	defer c.mark(time.Time{})
	return fn()
}

func (c *call) mark(since time.Time) {
	c.limiter.mu.Lock()
	defer c.limiter.mu.Unlock()
	c.since = since
}

// run takes a slot, calls fn in a new goroutine, and waits for the result. If the call loses its slot, run returns at once, even while
// fn is blocked in a send. The gRPC handler then returns too, and that makes gRPC end the blocked send.
func (s *limiter) run(ctx context.Context, fn func(*call) error) error {
	c, err := s.enter(ctx)
	if err != nil {
		return err
	}
	done := make(chan error, 1)
	go func() {
		err := contain.Call(ctx, func() error { return fn(c) })
		c.leave() // free the slot before the client gets the answer
		done <- err
	}()
	select {
	case err := <-done:
		return err
	case <-c.end:
		return errUnread
	}
}

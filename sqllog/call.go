package sqllog

import (
	"context"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/keelson-io/keelson/drivers"
	"github.com/keelson-io/keelson/drivers/damage"
	"github.com/keelson-io/keelson/internal/base/spans"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// This file has the caller's side of the commit loop: it queues a request, and waits for the answer.

// submission is a request with its estimated size in the log.
type submission struct {
	request any
	size    int
	share   int64 // see buffer.takeShare; it is returned when the request is answered or refused
}

// call is a request that waits for the commit loop or is being committed.
type call struct {
	submission
	caller *mvcc.Caller
	ticket ticket
	result mvcc.Result
	done   chan struct{}

	certificate string // see WithCertificate

	queued spans.Timer  // runs only if the request is traced
	steps  *spans.Batch // set by traceBatch
}

// Do commits a request, and returns the response with its values once the write is durable. mvcc.Evaluate lists the request types. The
// last argument estimates the request's size in the log. The caller must not modify the request afterwards. Do sets the ID of a lease
// grant that has none.
//
// After drivers.ErrUncertain, ErrTimeout, ErrStalled or the context's error, the request may or may not take effect. After
// drivers.ErrNotLeader the request certainly has no effect. Do can also return ErrStorage, ErrStopped and the errors of mvcc.
func (s *Store) Do(ctx context.Context, request any, size int) (any, error) {
	if s.opts.BeforeRevision != nil && changesKeys(request) {
		if err := s.opts.BeforeRevision(ctx); err != nil {
			return nil, err
		}
	}
	if grant, ok := request.(*pb.LeaseGrantRequest); ok && grant.ID == 0 {
		grant.ID = s.newLeaseID(grant.TTL)
	}
	resp, err := s.submit(ctx, request, size)
	if s.lostLeases != nil && errors.Is(err, mvcc.ErrLeaseNotFound) {
		if err = s.regrant(ctx, request); err == nil {
			return s.submit(ctx, request, size)
		}
	}
	return resp, err
}

func changesKeys(request any) bool {
	switch request.(type) {
	case *pb.PutRequest, *pb.DeleteRangeRequest, *pb.TxnRequest, *pb.LeaseRevokeRequest, *mvcc.Expire:
		return true
	}
	return false
}

func (s *Store) submit(ctx context.Context, request any, size int) (any, error) {
	if err := s.divergedErr(); err != nil {
		return nil, err
	}
	if err := ctx.Err(); err != nil { // a queued request cannot be taken back, and its caller may have left long ago
		return nil, err
	}
	if s.buffer != nil {
		return s.doRelaxed(ctx, request, size)
	}
	return s.do(ctx, submission{request: request, size: size}, s.timedOut.Load().c)
}

func (s *Store) do(ctx context.Context, sub submission, timedOut <-chan struct{}) (any, error) {
	stalled := s.stalled()
	select {
	case <-stalled:
		s.buffer.returnShare(sub.share)
		return nil, drivers.ErrNotLeader
	default:
	}
	c := s.callPool.Get().(*call)
	c.submission, c.caller = sub, CallerOf(ctx)
	c.certificate = CertificateOf(ctx)
	c.queued = spans.Start(ctx)
	select {
	case s.calls <- c:
	default:
		if err := s.enqueue(ctx, c, timedOut, stalled); err != nil {
			s.buffer.returnShare(sub.share)
			s.callPool.Put(c)
			return nil, err
		}
	}
	select {
	case <-c.done:
	case <-ctx.Done():
		s.abandon(c)
		return nil, ctx.Err()
	case <-timedOut:
		s.abandon(c)
		return nil, ErrTimeout
	case <-stalled:
		s.abandon(c)
		return nil, ErrStalled
	case <-s.stopped:
		select {
		case <-c.done:
		default:
			return nil, ErrStopped
		}
	}
	r, t := c.result, c.ticket
	c.queued.EndIn(c.steps)
	c.request, c.caller, c.result, c.queued, c.steps = nil, nil, mvcc.Result{}, spans.Timer{}, nil
	s.callPool.Put(c)
	defer s.scrubber.readers.leave(t)
	if r.Err != nil {
		return nil, r.Err
	}
	if len(r.Fills) == 0 && len(r.Reads) == 0 {
		return r.Response, nil
	}
	if err := r.Finish(s.readEnv(ctx)); err != nil {
		// The write is durable, but the response is incomplete.
		if d, ok := errors.AsType[*damage.Error](err); ok {
			done := *d
			done.Done = true
			err = &done
		}
		return nil, fmt.Errorf("%w: values of the response: %w", drivers.ErrUncertain, err)
	}
	return r.Response, nil
}

// enqueue waits for room in the queue.
func (s *Store) enqueue(ctx context.Context, c *call, timedOut, stalled <-chan struct{}) error {
	select {
	case s.calls <- c:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-timedOut:
		return ErrTimeout
	case <-stalled:
		return drivers.ErrNotLeader
	case <-s.stopped:
		return ErrStopped
	}
}

// abandon cleans up after a caller that stopped waiting for c. The commit loop registers each answered call as a reader in the scrubber,
// and Prune waits for such readers. So abandon unregisters c once c is answered.
func (s *Store) abandon(c *call) {
	go func() {
		select {
		case <-c.done:
			s.scrubber.readers.leave(c.ticket)
			c.queued.EndIn(c.steps)
		case <-s.stopped:
		}
	}()
}

type callerKey struct{}

// WithCaller returns a context that carries the caller of a request. With authentication on, the store refuses a request without
// a caller. It checks the rights that the caller has when the request is evaluated.
func WithCaller(ctx context.Context, c *mvcc.Caller) context.Context {
	return context.WithValue(ctx, callerKey{}, c)
}

// CallerOf returns the caller that WithCaller stored in ctx, or nil if there is none.
func CallerOf(ctx context.Context) *mvcc.Caller {
	c, _ := ctx.Value(callerKey{}).(*mvcc.Caller)
	return c
}

type certificateKey struct{}

// WithCertificate returns a context that carries the name in the client's verified certificate. The name gives no rights. The log
// records it while authentication is off: see Options.CertificateInPuts.
func WithCertificate(ctx context.Context, name string) context.Context {
	return context.WithValue(ctx, certificateKey{}, name)
}

// CertificateOf returns the name that WithCertificate stored in ctx, or "".
func CertificateOf(ctx context.Context) string {
	name, _ := ctx.Value(certificateKey{}).(string)
	return name
}

// certificates returns the value for mvcc.Env.Certificates. It is nil if no call has a certificate.
func certificates(batch []*call) (names []string) {
	for i, c := range batch {
		if c.certificate == "" {
			continue
		}
		if names == nil {
			names = make([]string, len(batch))
		}
		names[i] = c.certificate
	}
	return names
}

// mayRead returns an error if the roles in ix do not allow the caller to read the range.
func mayRead(ctx context.Context, ix *mvcc.Index, key, rangeEnd []byte) error {
	if !ix.AuthEnabled() {
		return nil
	}
	return ix.CheckRead(CallerOf(ctx), mvcc.NewRange(key, rangeEnd))
}

// traceBatch returns the recorder for the work on a batch, or nil if none of its calls is traced.
func traceBatch(batch []*call) spans.Recorder {
	if !slices.ContainsFunc(batch, func(c *call) bool { return c.queued.Running() }) {
		return nil
	}
	steps := spans.NewBatch(len(batch))
	for _, c := range batch {
		c.steps = steps
	}
	return steps
}

// traced returns the context for the work on d.
func (d *decision) traced(ctx context.Context) context.Context {
	if d.steps == nil {
		return ctx
	}
	return spans.With(ctx, d.steps)
}

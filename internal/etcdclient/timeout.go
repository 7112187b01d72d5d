package etcdclient

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// WithTimeout is like context.WithTimeout, but 0 sets no limit.
func WithTimeout(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	if timeout == 0 {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, timeout)
}

// WithCeiling is like context.WithTimeout, but a shorter CommandTimeout still counts.
func WithCeiling(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	if !hasOwnLimit(ctx) {
		ctx = context.WithValue(ctx, ceilingKey{}, true)
	}
	return context.WithTimeout(ctx, timeout)
}

type ceilingKey struct{}

// hasOwnLimit reports whether a call's deadline takes the place of CommandTimeout.
func hasOwnLimit(ctx context.Context) bool {
	_, bounded := ctx.Deadline()
	return bounded && ctx.Value(ceilingKey{}) == nil
}

// LimitWaits bounds the wait for each answer, and for each message of a stream. So a long transfer and a slow reader do no harm.
// A watch may be silent, so only its first message counts. A call that has a deadline keeps that one.
func LimitWaits(timeout time.Duration) []grpc.DialOption {
	if timeout == 0 {
		return nil
	}
	l := waitLimit(timeout)
	return []grpc.DialOption{grpc.WithUnaryInterceptor(l.unary), grpc.WithStreamInterceptor(l.stream)}
}

type waitLimit time.Duration

// await calls wait, and cancels its context if that takes too long.
func (l waitLimit) await(cancel context.CancelFunc, wait func() error) error {
	timer := time.AfterFunc(time.Duration(l), cancel)
	err := wait()
	if !timer.Stop() {
		return status.Errorf(codes.DeadlineExceeded, "no response within --command-timeout (%v)", time.Duration(l))
	}
	return err
}

func (l waitLimit) unary(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	if hasOwnLimit(ctx) {
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	return l.await(cancel, func() error { return invoke(ctx, method, req, reply, cc, opts...) })
}

func (l waitLimit) stream(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	if hasOwnLimit(ctx) {
		return open(ctx, desc, cc, method, opts...)
	}
	ctx, cancel := context.WithCancel(ctx)
	s := &limitedStream{limit: l, cancel: cancel, mayIdle: desc.ClientStreams && desc.ServerStreams}
	err := l.await(cancel, func() (err error) {
		s.ClientStream, err = open(ctx, desc, cc, method, opts...)
		return err
	})
	if err != nil {
		cancel()
		return nil, err
	}
	return s, nil
}

type limitedStream struct {
	grpc.ClientStream
	limit             waitLimit
	cancel            context.CancelFunc
	mayIdle, answered bool
}

func (s *limitedStream) RecvMsg(m any) (err error) {
	if s.mayIdle && s.answered {
		err = s.ClientStream.RecvMsg(m)
	} else {
		err = s.limit.await(s.cancel, func() error { return s.ClientStream.RecvMsg(m) })
	}
	s.answered = true
	if err != nil {
		s.cancel()
	}
	return err
}

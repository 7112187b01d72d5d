package httpapi

import (
	"context"
	"errors"
	"io"
	"net/http"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// The gateway's generated code does not report a message of a stream that it cannot decode. It only stops reading, so the client
// would wait forever. The code below ends such a call, and makes the reason the call's error.

// refusal is the cause with which a call is cancelled after a bad message.
type refusal struct{ error }

func (r refusal) Unwrap() error { return r.error }

// body is a request's body, with the means to end the call.
type body struct {
	io.ReadCloser
	cancel context.CancelCauseFunc
	duplex bool // see readWhileWriting
}

// refusable gives each request a body of the type above. A message may have up to limit bytes.
func refusable(gateway http.Handler, limit int64) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithCancelCause(r.Context())
		defer cancel(nil)
		r = r.WithContext(ctx)
		r.Body = &body{r.Body, cancel, readWhileWriting(w, r, limit)}
		gateway.ServeHTTP(w, r)
	})
}

// readWhileWriting keeps the body of a stream readable after the first response, if that body may have a message above the limit.
// It reports whether it did. Over HTTP/1, net/http would hold back the response, and discard the rest of the body.
func readWhileWriting(w http.ResponseWriter, r *http.Request, limit int64) bool {
	stream := r.URL.Path == "/v3/watch" || r.URL.Path == "/v3/lease/keepalive"
	mayExceed := r.ContentLength < 0 || r.ContentLength > limit
	if !stream || !mayExceed || r.ProtoMajor != 1 || http.NewResponseController(w).EnableFullDuplex() != nil {
		return false
	}
	w.Header().Set("Connection", "close") // the call may end while its body is still being read
	return true
}

// failed is called when a message cannot be decoded. A POST goes on if a later message is malformed, as in etcd. That error may
// only mean that net/http has closed the body, which it does with the first response.
func (b *body) failed(err error, first bool) {
	messages, webSocket := b.ReadCloser.(*io.PipeReader)
	if first || webSocket || errors.Is(err, rpctypes.ErrRequestTooLarge) || errors.Is(err, rpctypes.ErrTooManyOps) {
		b.cancel(refusal{err})
	} else if b.duplex {
		_, _ = io.Copy(io.Discard, b) // net/http notices that the client has gone only while the body is read, or after its end
	}
	if webSocket {
		messages.CloseWithError(refusal{err})
	}
}

// reportRefusal is a grpc.StreamClientInterceptor. It replaces the end of a refused stream with the reason.
func reportRefusal(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, next grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	stream, err := next(ctx, desc, cc, method, opts...)
	if err != nil {
		return nil, err
	}
	return refusableStream{stream, ctx}, nil
}

type refusableStream struct {
	grpc.ClientStream
	ctx context.Context
}

func (s refusableStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if err == nil {
		return nil
	}
	if r, ok := errors.AsType[refusal](context.Cause(s.ctx)); ok {
		return status.Error(codes.InvalidArgument, r.Error())
	}
	return err
}

package httpapi

import (
	"bytes"
	"context"
	"crypto/x509"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	goruntime "runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/gorilla/websocket"
	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"go.etcd.io/etcd/api/v3/etcdserverpb/gw"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	electiongw "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb/gw"
	lockgw "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb/gw"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/server/budget"
	"github.com/keelson-io/keelson/server/usage"
)

// Gateway serves the JSON form of the API: it turns POST /v3/kv/put and the like into RPCs.
type Gateway struct {
	http.Handler
	conn *grpc.ClientConn
}

// jsonFactor is the size limit of a JSON request, as a multiple of the gRPC limit. Base64 adds a third to the size of a request,
// and a transaction of tiny operations is five times larger in JSON than in protobuf.
const jsonFactor = 8

// NewGateway returns a Gateway that dials the gRPC server on the first request. The numbers are that server's limits for the size of a
// request, and for the elements of its lists. The Gateway applies them before decoding, which takes many times the request's size.
func NewGateway(maxRequestBytes, maxElements int, dial func(context.Context) (net.Conn, error)) (*Gateway, error) {
	conn, err := grpc.NewClient("passthrough:///gateway",
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return dial(ctx) }),
		grpc.WithStreamInterceptor(reportRefusal),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)))
	if err != nil {
		return nil, fmt.Errorf("connect the gateway: %w", err)
	}
	limit := int64(maxRequestBytes) * jsonFactor
	// As in etcd, the header Grpc-Metadata-X becomes the gRPC metadata x. This is safe: gRPC clients can set any metadata anyway.
	mux := runtime.NewServeMux(runtime.WithIncomingHeaderMatcher(runtime.LegacyHeaderMatcher), runtime.WithMarshalerOption(runtime.MIMEWildcard, &runtime.HTTPBodyMarshaler{
		Marshaler: &marshaler{max: limit, maxElements: maxElements, decoding: make(chan struct{}, max(goruntime.GOMAXPROCS(0)/2, 1)), JSONPb: runtime.JSONPb{
			MarshalOptions:   protojson.MarshalOptions{UseProtoNames: true},
			UnmarshalOptions: protojson.UnmarshalOptions{DiscardUnknown: true},
		}},
	}), runtime.WithMetadata(usage.OriginMetadata))
	for _, register := range []func(context.Context, *runtime.ServeMux, *grpc.ClientConn) error{
		gw.RegisterKVHandler, gw.RegisterWatchHandler, gw.RegisterLeaseHandler,
		gw.RegisterClusterHandler, gw.RegisterMaintenanceHandler, gw.RegisterAuthHandler,
		lockgw.RegisterLockHandler, electiongw.RegisterElectionHandler,
	} {
		if err := register(context.Background(), mux, conn); err != nil {
			return nil, errors.Join(fmt.Errorf("set up the gateway: %w", err), conn.Close())
		}
	}
	return &Gateway{Handler: refusable(mux, limit), conn: conn}, nil
}

// Close ends the Gateway's connection.
func (g *Gateway) Close() error { return g.conn.Close() }

// marshaler limits the size of each message that it decodes.
type marshaler struct {
	runtime.JSONPb
	max         int64
	maxElements int
	// decoding is a semaphore for large messages. One of many tiny operations takes ten times its size while it is decoded.
	decoding chan struct{}
}

// largeJSON is the size above which a message waits for marshaler.decoding.
const largeJSON = 256 << 10

// decode reads one message, and then decodes it.
func (m *marshaler) decode(d *json.Decoder, v any) error {
	var text json.RawMessage
	if err := d.Decode(&text); err != nil {
		return err
	}
	if len(text) > m.maxElements && hasMoreElements(text, m.maxElements) {
		return fmt.Errorf("%w: the request's lists may have %d elements", rpctypes.ErrTooManyOps, m.maxElements)
	}
	if len(text) > largeJSON {
		m.decoding <- struct{}{}
		defer func() { <-m.decoding }()
	}
	if message, ok := v.(proto.Message); ok {
		return m.UnmarshalOptions.Unmarshal(text, message)
	}
	return m.Unmarshal(text, v)
}

// hasMoreElements reports whether all arrays of a valid JSON text together have more than limit elements.
func hasMoreElements(text []byte, limit int) bool {
	d := jsontext.NewDecoder(bytes.NewBuffer(text), jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true))
	for limit >= 0 {
		within, _ := d.StackIndex(d.StackDepth())
		token, err := d.ReadToken()
		if err != nil {
			return false
		}
		if within == '[' && token.Kind() != ']' {
			limit--
		}
	}
	return true
}

// NewDecoder implements runtime.Marshaler.
func (m *marshaler) NewDecoder(r io.Reader) runtime.Decoder {
	bounded := &boundedReader{source: r, max: m.max}
	d := json.NewDecoder(bounded)
	first := true
	return runtime.DecoderFunc(func(v any) error {
		bounded.left = m.max
		err := m.decode(d, v)
		if b, ok := r.(*body); ok && err != nil && !errors.Is(err, io.EOF) {
			b.failed(err, first)
		}
		first = false
		return err
	})
}

// boundedReader returns ErrRequestTooLarge after its limit is reached.
type boundedReader struct {
	source io.Reader
	max    int64
	left   int64
}

func (b *boundedReader) Read(p []byte) (int, error) {
	if b.left <= 0 {
		return 0, fmt.Errorf("%w: a JSON message may have %d bytes, which is %d times --max-request-bytes", rpctypes.ErrRequestTooLarge, b.max, jsonFactor)
	}
	n, err := b.source.Read(p[:min(int64(len(p)), b.left)])
	b.left -= int64(n)
	return n, err
}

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

// relayed keeps the gateway's large answers in the budget until their HTTP clients have them. Otherwise an answer would leave the
// budget when the gateway has read it, and all JSON clients would count as one connection.
func (a *API) relayed(gateway http.Handler) http.Handler {
	if a.o.Answers == nil {
		return gateway
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if path := r.URL.Path; path != "/v3/kv/range" && path != "/v3/kv/txn" && path != "/v3/kv/deleterange" {
			gateway.ServeHTTP(w, r)
			return
		}
		relay := &relayWriter{ResponseWriter: w}
		var token string
		relay.client, token = a.o.Answers.Relay(r.RemoteAddr, relay.cut)
		defer relay.end()
		r = r.Clone(r.Context())
		r.Header.Set(runtime.MetadataHeaderPrefix+budget.RelayKey, token)
		gateway.ServeHTTP(relay, r)
	})
}

// relayWriter reports the progress of a response to the budget.
type relayWriter struct {
	http.ResponseWriter
	client *budget.Client

	mu    sync.Mutex
	ended bool // the connection may have gone on to another request
}

func (w *relayWriter) Write(p []byte) (int, error) { return w.client.Write(w.ResponseWriter, p) }

// Unwrap serves http.ResponseController.
func (w *relayWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// cut makes the writes of the response fail.
func (w *relayWriter) cut() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if !w.ended {
		_ = http.NewResponseController(w.ResponseWriter).SetWriteDeadline(time.Now())
	}
}

func (w *relayWriter) end() {
	w.client.Close()
	w.mu.Lock()
	defer w.mu.Unlock()
	w.ended = true
}

// A certificate's name never logs a JSON client in, because the gateway's own connection to the gRPC server has no certificate. This
// file only tells that to a client that seems to expect otherwise. The gRPC server checks the tokens.

// reliesOnCertificateName reports whether a request has nothing but the name in its certificate to log in with.
func (a *API) reliesOnCertificateName(r *http.Request) bool {
	if r.TLS == nil || !strings.HasPrefix(r.URL.Path, "/v3/") || r.URL.Path == "/v3/auth/authenticate" || hasToken(r) {
		return false
	}
	named := func(chain []*x509.Certificate) bool { return len(chain) > 0 && chain[0].Subject.CommonName != "" }
	return slices.ContainsFunc(r.TLS.VerifiedChains, named) && a.o.RejectCertificateName != nil && a.o.RejectCertificateName()
}

// hasToken reports whether a request has a token in one of the places from which it reaches the gRPC server.
func hasToken(r *http.Request) bool {
	if token, _ := bearer(r); token != "" && websocket.IsWebSocketUpgrade(r) {
		return true
	}
	return slices.ContainsFunc([]string{
		"Authorization",
		runtime.MetadataHeaderPrefix + rpctypes.TokenFieldNameGRPC,
		runtime.MetadataHeaderPrefix + rpctypes.TokenFieldNameSwagger,
	}, func(header string) bool { return r.Header.Get(header) != "" })
}

// refuseCertificateName responds with the error of every request without a login, and adds etcd's explanation. Patroni logs in only
// after that error, which it reads from the field "error" or "message", depending on its version.
func refuseCertificateName(w http.ResponseWriter) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(http.StatusBadRequest)
	_ = json.NewEncoder(w).Encode(map[string]any{
		"code": codes.InvalidArgument, "error": rpctypes.ErrUserEmpty.Error(), "message": rpctypes.ErrUserEmpty.Error(),
		"hint": "CommonName of client sending a request against gateway will be ignored and not used as expected. " +
			"Get a token from /v3/auth/authenticate, and send it in the header Authorization",
	})
}

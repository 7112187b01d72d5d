package httpapi

import (
	"bytes"
	"context"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io"
	"math"
	"net"
	"net/http"
	goruntime "runtime"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"go.etcd.io/etcd/api/v3/etcdserverpb/gw"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	electiongw "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb/gw"
	lockgw "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb/gw"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/node/origin"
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
	}), runtime.WithMetadata(origin.Metadata))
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

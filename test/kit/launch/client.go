package launch

import (
	"math"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/keelson-io/keelson/test/kit/assert"
)

// FailFast makes requests fail at once while the server is down.
var FailFast = grpc.WithDefaultCallOptions(grpc.WaitForReady(false))

// Dial returns a connection that is closed when the test ends. It has no limits on the size of messages, and reconnects quickly after
// a restart. By default it has no TLS, and its requests wait while the server is down.
func (s *Server) Dial(tb testing.TB, more ...grpc.DialOption) *grpc.ClientConn {
	tb.Helper()
	quick := backoff.Config{BaseDelay: 10 * time.Millisecond, Multiplier: 1.6, MaxDelay: 200 * time.Millisecond}
	conn, err := grpc.NewClient(s.Endpoint, append([]grpc.DialOption{
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		// A request with FailFast is not retried, so its handshake must outlast the stalls of a busy machine.
		grpc.WithConnectParams(grpc.ConnectParams{Backoff: quick, MinConnectTimeout: 20 * time.Second}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32), grpc.MaxCallSendMsgSize(math.MaxInt32), grpc.WaitForReady(true)),
	}, more...)...)
	assert.OK(tb, err)
	tb.Cleanup(func() { _ = conn.Close() }) // the test may have closed it
	return conn
}

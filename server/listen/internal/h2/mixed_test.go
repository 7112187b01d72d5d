package h2_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"flag"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"net/http/httptrace"
	"strconv"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/mem"

	"github.com/keelson-io/keelson/internal/testing/testseed"
	"github.com/keelson-io/keelson/server/listen"
)

var (
	mixedSeed = flag.Uint64("mixed-seed", testseed.Value(), "the seed of TestMixedRequests")
	mixedRuns = flag.Int("mixed-runs", 6, "how many connections TestMixedRequests makes")
)

// unanswered ends the path of a request that gets no response.
const unanswered = "/unanswered"

// rawCodec leaves messages as they are.
type rawCodec struct{}

func (rawCodec) Name() string { return "raw" }

func (rawCodec) Marshal(v any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(*v.(*[]byte))}, nil
}

func (rawCodec) Unmarshal(data mem.BufferSlice, v any) error {
	*v.(*[]byte) = data.Materialize()
	return nil
}

// echoing returns a gRPC server whose every method sends each message back.
func echoing() *grpc.Server {
	return grpc.NewServer(grpc.Creds(listen.Credentials()), grpc.ForceServerCodecV2(rawCodec{}),
		grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
			if method, _ := grpc.MethodFromServerStream(stream); strings.HasSuffix(method, unanswered) {
				<-stream.Context().Done()
				return nil
			}
			for {
				var message []byte
				if err := stream.RecvMsg(&message); err != nil {
					return ignoreEOF(err)
				}
				if err := stream.SendMsg(&message); err != nil {
					return err
				}
			}
		}))
}

func ignoreEOF(err error) error {
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}

// answerMixed echoes the body. If the query is a number, the handler sends that many bytes and ignores the body.
func answerMixed(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == unanswered {
		<-r.Context().Done()
		return
	}
	if size, err := strconv.Atoi(r.URL.RawQuery); err == nil {
		w.Write(pattern(size))
		return
	}
	io.Copy(w, r.Body)
}

// pattern returns size bytes of test data without a repeating sequence.
func pattern(size int) []byte {
	b := make([]byte, 0, size+8)
	for i := uint64(0); len(b) < size; i++ {
		b = binary.BigEndian.AppendUint64(b, i*0x9e3779b97f4a7c15)
	}
	return b[:size]
}

// mixedClient sends random requests on one connection.
type mixedClient struct {
	*http.ClientConn
}

// one sends a random request and checks the response.
func (c *mixedClient) one(ctx context.Context, r *rand.Rand) error {
	size := r.IntN(1 << r.IntN(19))
	switch r.IntN(6) {
	case 0:
		return c.exchange(ctx, http.MethodGet, "/?"+strconv.Itoa(size), nil, pattern(size))
	case 1: // the body is not read
		return c.exchange(ctx, http.MethodPost, "/?"+strconv.Itoa(size), pattern(r.IntN(200_000)), pattern(size))
	case 2:
		return c.exchange(ctx, http.MethodPost, "/", pattern(size), pattern(size))
	case 3: // the client cancels
		ctx, cancel := context.WithTimeout(ctx, time.Duration(r.IntN(3000))*time.Microsecond)
		defer cancel()
		path := []string{"/", "/a/call", unanswered, "/a" + unanswered}[r.IntN(4)]
		if err := c.exchange(ctx, http.MethodPost, path, messages(r, size), nil); ctx.Err() == nil && err != nil {
			return err
		}
		return nil
	}
	body := messages(r, size)
	return c.exchange(ctx, http.MethodPost, "/a/call", body, body)
}

// messages returns a series of gRPC messages whose payloads add up to the given size.
func messages(r *rand.Rand, size int) []byte {
	var b []byte
	for size > 0 || b == nil {
		n := size
		if r.IntN(2) == 0 {
			n = r.IntN(size + 1)
		}
		b = binary.BigEndian.AppendUint32(append(b, 0), uint32(n))
		b = append(b, pattern(n)...)
		size -= n
	}
	return b
}

// exchange sends a request and compares the response with want, unless want is nil. A path under /a/ selects a gRPC call.
//
// The end of ctx takes effect only after RoundTrip has returned, unless the server never responds. A cancelled RoundTrip of net/http
// drops the data that it has already received, and never returns their share of the connection's window.
func (c *mixedClient) exchange(ctx context.Context, method, path string, body, want []byte) error {
	request, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	if strings.HasSuffix(path, unanswered) {
		request = ctx
	}
	req, err := http.NewRequestWithContext(request, method, "http://localhost"+path, bytes.NewReader(body))
	if err != nil {
		return err
	}
	isCall := strings.HasPrefix(path, "/a/")
	if isCall {
		req.Header.Set("Content-Type", "application/grpc")
		req.Header.Set("Te", "trailers")
	}
	resp, err := c.RoundTrip(req)
	if err != nil {
		return fmt.Errorf("%s %s: %w", method, path, err)
	}
	defer context.AfterFunc(ctx, cancel)()
	defer resp.Body.Close()
	got, err := io.ReadAll(resp.Body)
	if want == nil && err == nil {
		return nil
	}
	if err != nil || !bytes.Equal(got, want) || resp.StatusCode != http.StatusOK || isCall && resp.Trailer.Get("Grpc-Status") != "0" {
		return fmt.Errorf("%s %s of %d bytes: %s with %d bytes, want %d, trailer %v (%w)", method, path, len(body), resp.Status, len(got), len(want), resp.Trailer, err)
	}
	return nil
}

// TestMixedRequests sends random gRPC calls and HTTP requests concurrently on one connection. Each response must be complete.
func TestMixedRequests(t *testing.T) {
	seed := *mixedSeed
	t.Logf("-mixed-seed=%d", seed)
	a := newAuthority(t)
	listeners := open(t, a.server(), "http://127.0.0.1:0", "https://127.0.0.1:0")
	serve(t, listeners, func(o *listen.ServerOptions) { o.GRPC, o.HTTP = echoing(), http.HandlerFunc(answerMixed) })
	for run := range *mixedRuns {
		config := []*tls.Config{nil, a.client()}[run%2]
		c := &mixedClient{oneConnection(t, listeners[0], config, []int{64 << 10, 100_000, 1 << 20}[run%3])}
		var group errgroup.Group
		for worker := range 6 {
			r := rand.New(rand.NewPCG(seed, uint64(run*100+worker)))
			group.Go(func() error {
				for i := range 40 {
					if err := c.one(t.Context(), r); err != nil {
						return fmt.Errorf("worker %d, request %d: %w", worker, i, err)
					}
				}
				return nil
			})
		}
		if err := group.Wait(); err != nil {
			t.Fatalf("run %d: %v", run, err)
		}
		last := messages(rand.New(rand.NewPCG(seed, 0)), 100_000)
		if err := c.exchange(t.Context(), http.MethodPost, "/a/call", last, last); err != nil {
			t.Fatalf("run %d: after all others: %v", run, err)
		}
	}
}

// TestCancelAsResponseArrives cancels each request between the arrival of its response and the return of RoundTrip.
// Together the responses exceed the connection's window, so the test hangs if the server or mixedClient loses their share of it.
func TestCancelAsResponseArrives(t *testing.T) {
	listeners := open(t, nil, "http://127.0.0.1:0")
	serve(t, listeners, func(o *listen.ServerOptions) { o.GRPC, o.HTTP = echoing(), http.HandlerFunc(answerMixed) })
	c := &mixedClient{oneConnection(t, listeners[0], nil, 64<<10)}
	for i := range 40 {
		ctx, cancel := context.WithCancel(t.Context())
		buffered := make(chan struct{})
		err := c.exchange(httptrace.WithClientTrace(ctx, &httptrace.ClientTrace{
			GotFirstResponseByte: cancel,
			WroteRequest:         func(httptrace.WroteRequestInfo) { <-buffered }, // the client keeps the stream until this returns
		}), http.MethodGet, "/?10000", nil, nil)
		if err == nil || errors.Is(err, context.Canceled) {
			// This response follows the first one on the wire.
			err = c.exchange(t.Context(), http.MethodGet, "/?1", nil, pattern(1))
		}
		close(buffered)
		if err != nil {
			t.Fatalf("after %d cancelled requests: %v", i+1, err)
		}
	}
}

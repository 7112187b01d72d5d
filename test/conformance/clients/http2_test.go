package clients

import (
	"bytes"
	"context"
	"crypto/tls"
	"io"
	"net/http"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// TestOneConnection checks that one connection can carry both health checks and gRPC calls. A reverse proxy mixes them in this way.
// etcd supports this only with TLS.
func TestOneConnection(t *testing.T) {
	each(t, func(t *testing.T, s *server) {
		for _, secure := range []bool{true, false} {
			if !secure && s.name == "etcd" {
				continue
			}
			for _, order := range []string{"hghg", "ghgh"} {
				c := s.client(t, secure)
				for i, kind := range order {
					path, body, contentType, want := "/health", "", "", `{"health":"true","reason":""}`
					if kind == 'g' {
						request, _ := proto.Marshal(&pb.RangeRequest{Key: []byte("k")})
						path, contentType, want = "/etcdserverpb.KV/Range", "application/grpc", "0"
						body = string([]byte{0, 0, 0, 0, byte(len(request))}) + string(request)
					}
					method := http.MethodGet
					if body != "" {
						method = http.MethodPost
					}
					req, err := http.NewRequestWithContext(t.Context(), method, "http://localhost"+path, strings.NewReader(body))
					if err != nil {
						t.Fatal(err)
					}
					if contentType != "" {
						req.Header.Set("Content-Type", contentType)
					}
					resp, err := c.RoundTrip(req)
					if err != nil {
						t.Fatalf("TLS %t, %s: request %d: %v", secure, order, i, err)
					}
					text, err := io.ReadAll(resp.Body)
					got := string(text)
					if kind == 'g' {
						got = resp.Trailer.Get("Grpc-Status")
					}
					if resp.StatusCode != http.StatusOK || got != want || err != nil {
						t.Errorf("TLS %t, order %s: request %d: got %s %q (%v), want 200 with a healthy report or gRPC status 0", secure, order, i, resp.Status, got, err)
					}
				}
			}
		}
	})
}

// TestManyPings floods the server with HTTP/2 pings, with and without an open call. Without TLS the server must close the connection,
// as grpc-go does. With TLS the connection must stay open: etcd serves TLS through net/http, which does not limit pings.
func TestManyPings(t *testing.T) {
	each(t, func(t *testing.T, s *server) {
		for _, secure := range []bool{true, false} {
			for _, watching := range []bool{true, false} {
				conn := s.dial(t, secure)
				io.WriteString(conn, http2.ClientPreface)
				framer := http2.NewFramer(conn, conn)
				framer.WriteSettings()
				if watching {
					block := &bytes.Buffer{}
					encoder := hpack.NewEncoder(block)
					for _, f := range []hpack.HeaderField{{Name: ":method", Value: "POST"}, {Name: ":scheme", Value: "http"}, {Name: ":path", Value: "/etcdserverpb.Watch/Watch"},
						{Name: ":authority", Value: "a"}, {Name: "content-type", Value: "application/grpc"}, {Name: "te", Value: "trailers"}} {
						encoder.WriteField(f)
					}
					framer.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: block.Bytes(), EndHeaders: true})
				}
				answers, sentAway := 0, false
				for answers < 10 && !sentAway {
					framer.WritePing(false, [8]byte{1})
					for asked := answers; answers == asked && !sentAway; {
						frame, err := framer.ReadFrame()
						if err != nil {
							t.Fatalf("TLS %t, watching %t: after %d answers: %v", secure, watching, answers, err)
						}
						switch f := frame.(type) {
						case *http2.SettingsFrame:
							if !f.IsAck() {
								framer.WriteSettingsAck()
							}
						case *http2.PingFrame:
							if f.IsAck() {
								answers++
							}
						case *http2.GoAwayFrame:
							sentAway = true
						}
					}
				}
				if sentAway == secure {
					t.Errorf("TLS %t, watching %t: GOAWAY %t after %d answers", secure, watching, sentAway, answers)
				}
			}
		}
	})
}

// TestCompression checks that gzip requests get gzip responses, and that oversized requests and unknown encodings are refused.
func TestCompression(t *testing.T) {
	encoding.RegisterCompressor(foreign{encoding.GetCompressor(gzip.Name)})
	each(t, func(t *testing.T, s *server) {
		seen := &encodings{}
		for address, creds := range map[string]credentials.TransportCredentials{
			s.plain: insecure.NewCredentials(), s.secure: credentials.NewTLS(&tls.Config{InsecureSkipVerify: true}),
		} {
			conn, err := grpc.NewClient(address, grpc.WithTransportCredentials(creds), grpc.WithStatsHandler(seen))
			if err != nil {
				t.Fatal(err)
			}
			defer conn.Close()
			kv := pb.NewKVClient(conn)
			if _, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte("k")}, grpc.UseCompressor("snappy")); status.Code(err) != codes.Unimplemented {
				t.Errorf("put with an unknown encoding: %v, want code Unimplemented", err)
			}
			for size, want := range map[int]codes.Code{0: codes.OK, 1: codes.OK, 1_000_000: codes.OK, 50_000_000: codes.ResourceExhausted} {
				request := &pb.PutRequest{Key: []byte("k"), Value: make([]byte, size)}
				if _, err := kv.Put(t.Context(), request, grpc.UseCompressor(gzip.Name)); status.Code(err) != want {
					t.Errorf("a value of %d bytes: %v, want %s", size, err, want)
				}
				if want != codes.OK {
					continue
				}
				resp, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("k")}, grpc.UseCompressor(gzip.Name))
				if err != nil || len(resp.Kvs) != 1 || len(resp.Kvs[0].Value) != size {
					t.Errorf("a value of %d bytes comes back as %d keys (%v)", size, len(resp.GetKvs()), err)
				}
				if seen.last != gzip.Name {
					t.Errorf("the answer is encoded in %q", seen.last)
				}
			}
		}
	})
}

// foreign is an encoding that the servers do not know.
type foreign struct{ encoding.Compressor }

func (foreign) Name() string { return "snappy" }

// encodings records the encoding of the last response.
type encodings struct{ last string }

func (e *encodings) HandleRPC(_ context.Context, s stats.RPCStats) {
	if h, ok := s.(*stats.InHeader); ok {
		e.last = h.Compression
	}
}

func (e *encodings) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context   { return ctx }
func (e *encodings) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context { return ctx }
func (e *encodings) HandleConn(context.Context, stats.ConnStats)                       {}

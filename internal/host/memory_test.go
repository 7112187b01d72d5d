package host

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/server/budget"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// room is what the open requests of a store may take in these tests.
const room = 64 * budget.CallBytes

// withMemory returns a host that believes that it has so much memory.
func withMemory(t *testing.T, memory int64) *fixture {
	f := newFixture(t)
	f.stop()
	f.prepare = func(h *Host) { h.hosting.Memory, h.hosting.Room = memory, room }
	f.start()
	return f
}

func watchOf(r *pb.WatchCreateRequest) *pb.WatchRequest {
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: r}}
}

func TestOpenCallsHaveLimit(t *testing.T) {
	f := withMemory(t, 1<<50)
	red, green := f.create("red"), f.create("green")
	ctx, cancel := context.WithCancel(nt.Patient(t))
	defer cancel()
	watches := pb.NewWatchClient(f.as(red))
	for open := 0; ; open++ {
		stream := nt.Must[pb.Watch_WatchClient](t)(watches.Watch(ctx))
		_ = stream.Send(watchOf(new(pb.WatchCreateRequest))) // Recv reports it
		_, err := stream.Recv()
		if want := room / budget.CallBytes; open > want || err != nil && (open < want-2 || status.Code(err) != codes.ResourceExhausted) {
			t.Fatalf("after %d streams: %v, want a refusal after %d", open, err, want)
		} else if err != nil {
			break
		}
	}
	f.wantOwner(green, "green")
	cancel()
	await.Until(t, "the store to hold nothing", func() bool { return f.Stats()["red"].ClientBytes == 0 })
	f.wantOwner(red, "red")
}

func TestWatchKeysHaveLimit(t *testing.T) {
	f := newFixture(t)
	stream := nt.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(f.as(f.create("red"))).Watch(nt.Patient(t)))
	ask := func(r *pb.WatchRequest) *pb.WatchResponse {
		_ = stream.Send(r) // Recv reports it
		return nt.Must[*pb.WatchResponse](t)(stream.Recv())
	}
	long := watchOf(&pb.WatchCreateRequest{Key: make([]byte, 500_000), RangeEnd: bytes.Repeat([]byte{1}, 500_000)})
	for i := range 17 {
		if r := ask(long); r.Canceled != (i == 16) {
			t.Fatalf("watch %d: %v", i, r)
		}
	}
	ask(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: 3}}})
	if r := ask(long); r.Canceled {
		t.Errorf("after a cancellation: %v", r)
	}
}

// deaf is a client of gRPC that never gives the server more room to send. It ignores failed writes, because it expects to be cut off.
type deaf struct {
	*http2.Framer
	streams uint32
}

func (d *deaf) open(method string) uint32 {
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	for _, f := range [][2]string{{":method", "POST"}, {":scheme", "https"}, {":path", method}, {":authority", "x"}, {"content-type", "application/grpc"}} {
		_ = encoder.WriteField(hpack.HeaderField{Name: f[0], Value: f[1]})
	}
	d.streams++
	id := 2*d.streams - 1
	_ = d.WriteHeaders(http2.HeadersFrameParam{StreamID: id, BlockFragment: block.Bytes(), EndHeaders: true})
	return id
}

// send sends a message, of which some bytes stay missing.
func (d *deaf) send(stream uint32, m proto.Message, missing int) {
	data, _ := proto.Marshal(m)
	_ = d.WriteData(stream, false, append(binary.BigEndian.AppendUint32([]byte{0}, uint32(len(data)+missing)), data...))
}

func (f *fixture) connect(cert *testcert.Cert) net.Conn {
	c := nt.Must[*tls.Conn](f.t)(tls.Dial("tcp", f.clients[0].Addr().String(), f.tlsConfig(cert)))
	f.t.Cleanup(func() { c.Close() })
	return c
}

// TestHeavyClientsAreCutOff goes through the ways in which admitted calls can hold more than their room.
func TestHeavyClientsAreCutOff(t *testing.T) {
	slow.Test(t)
	const calls = 50
	key := []byte("large")
	for name, hog := range map[string]func(*deaf){
		"unread answers": func(d *deaf) { // these have no estimate
			for range calls {
				stream := d.open(pb.Lease_LeaseTimeToLive_FullMethodName)
				d.send(stream, &pb.LeaseTimeToLiveRequest{ID: 1, Keys: true}, 0)
				_ = d.WriteData(stream, true, nil)
			}
		},
		"unread previous values": func(d *deaf) {
			stream := d.open(pb.Watch_Watch_FullMethodName)
			for range calls { // the first answer blocks the stream, so the others stay in the hub
				d.send(stream, watchOf(&pb.WatchCreateRequest{Key: key, StartRevision: 5, PrevKv: true}), 0)
			}
		},
		"unread events": func(d *deaf) {
			for range calls {
				d.send(d.open(pb.Watch_Watch_FullMethodName), watchOf(&pb.WatchCreateRequest{Key: key, StartRevision: 1}), 0)
			}
		},
		"unfinished requests": func(d *deaf) {
			for range calls {
				d.send(d.open(pb.KV_Put_FullMethodName), new(pb.PutRequest), 1<<20)
			}
			for i := range uint32(calls * 6) {
				_ = d.WriteData(i%calls*2+1, false, make([]byte, 10_000))
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := withMemory(t, 1)
			red, green := f.create("red"), f.create("green")
			conn := f.as(red)
			nt.Must[*pb.LeaseGrantResponse](t)(pb.NewLeaseClient(conn).LeaseGrant(nt.Patient(t), &pb.LeaseGrantRequest{ID: 1, TTL: 3600}))
			// These get the revisions 3 to 5.
			for _, put := range []*pb.PutRequest{{Key: make([]byte, 500_000), Lease: 1}, {Key: key, Value: make([]byte, 500_000)}, {Key: key}} {
				nt.Must[*pb.PutResponse](t)(pb.NewKVClient(conn).Put(nt.Patient(t), put))
			}
			neighbour := nt.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(f.as(green)).Watch(nt.Patient(t)))
			c := f.connect(red)
			fmt.Fprint(c, http2.ClientPreface)
			d := &deaf{Framer: http2.NewFramer(c, nil)}
			_ = d.WriteSettings()
			hog(d)
			_ = c.SetDeadline(time.Now().Add(await.Limit / 2)) // the budget for answers would cut a deaf client off after a minute
			if _, err := io.Copy(io.Discard, c); errors.Is(err, os.ErrDeadlineExceeded) {
				t.Fatalf("the connection is still open, and the store holds %d bytes", f.Stats()["red"].ClientBytes)
			}
			_ = neighbour.Send(watchOf(new(pb.WatchCreateRequest))) // Recv reports it
			nt.Must[*pb.WatchResponse](t)(neighbour.Recv())
			await.Until(t, "the store to hold nothing", func() bool { return f.Stats()["red"].ClientBytes == 0 })
			f.wantOwner(red, "red")
		})
	}
}

func TestUnreadAnswersFillRoom(t *testing.T) {
	f := withMemory(t, 1<<50)
	red, get := f.create("red"), &pb.RangeRequest{Key: []byte("large")}
	kv := pb.NewKVClient(f.as(red))
	nt.Must[*pb.PutResponse](t)(kv.Put(nt.Patient(t), &pb.PutRequest{Key: get.Key, Value: make([]byte, room/4)}))
	c := f.connect(red)
	fmt.Fprint(c, http2.ClientPreface)
	d := &deaf{Framer: http2.NewFramer(c, nil)}
	_ = d.WriteSettings()
	await.Until(t, "a refusal", func() bool {
		stream := d.open(pb.KV_Range_FullMethodName)
		d.send(stream, get, 0)
		_ = d.WriteData(stream, true, nil)
		_, err := kv.Range(nt.Patient(t), get)
		if held := f.Stats()["red"].ClientBytes; held > 3*room {
			t.Fatalf("the store holds %d bytes", held)
		}
		return status.Code(err) == codes.ResourceExhausted
	})
	c.Close()
	await.Until(t, "an answer", func() bool { _, err := kv.Range(nt.Patient(t), get); return err == nil })
}

func TestClientsThatReadHoldNothing(t *testing.T) {
	f := newFixture(t)
	red, key := f.create("red"), []byte("large")
	stream := nt.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(f.as(red)).Watch(nt.Patient(t)))
	_ = stream.Send(watchOf(&pb.WatchCreateRequest{Key: key})) // Recv reports it
	nt.Must[*pb.WatchResponse](t)(stream.Recv())
	web := &http.Client{Transport: &http.Transport{TLSClientConfig: f.tlsConfig(red)}}
	defer web.CloseIdleConnections()
	put := nt.Must[[]byte](t)(json.Marshal(map[string][]byte{"key": key, "value": make([]byte, 1<<20)}))
	resp := nt.Must[*http.Response](t)(web.Post("https://"+f.clients[0].Addr().String()+"/v3/kv/put", "application/json", bytes.NewReader(put)))
	_, _ = io.Copy(io.Discard, resp.Body)
	resp.Body.Close()
	nt.Must[*pb.WatchResponse](t)(stream.Recv())
	await.Until(t, "only the open stream to count", func() bool { return f.Stats()["red"].ClientBytes < 2*budget.CallBytes })
}

func TestUnfinishedHTTPRequestsCount(t *testing.T) {
	f := withMemory(t, 1<<50)
	red, green := f.create("red"), f.create("green")
	for range 8 {
		fmt.Fprint(f.connect(red), "GET /health HTTP/1.1\r\nLong: "+strings.Repeat("x", room/3))
	}
	await.Until(t, "the requests to arrive", func() bool { return f.Stats()["red"].ClientBytes > overdraft*room })
	time.Sleep(3 * memoryCheck) // the memory is not tight, so the connections must stay
	c := f.connect(red)
	fmt.Fprint(c, "GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
	if resp := nt.Must[*http.Response](t)(http.ReadResponse(bufio.NewReader(c), nil)); resp.StatusCode != http.StatusTooManyRequests {
		t.Errorf("got %s, want a refusal", resp.Status)
	}
	f.wantOwner(red, "")
	f.wantOwner(green, "green")
}

func TestHeadersHaveLimit(t *testing.T) {
	f := newFixture(t)
	kv := pb.NewKVClient(f.as(f.create("red")))
	for size, admitted := range map[int]bool{30 << 10: true, 33 << 10: false} {
		ctx := metadata.AppendToOutgoingContext(nt.Patient(t), "long", strings.Repeat("x", size))
		if _, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("k")}); (err == nil) != admitted {
			t.Errorf("%d bytes: got the error %v", size, err)
		}
	}
}

// The test's own goroutines make the scheduler late. The loud store gets few bytes, so only the estimate of its scans can slow it down.
func TestLoudStoreIsSlowed(t *testing.T) {
	f := newFixture(t)
	loud, quiet := pb.NewKVClient(f.as(f.create("red"))), pb.NewKVClient(f.as(f.create("green")))
	for i := range 50 {
		txn := new(pb.TxnRequest)
		for j := range 100 {
			txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: fmt.Append(nil, "k", i, j)}}})
		}
		nt.Must[*pb.TxnResponse](t)(loud.Txn(nt.Patient(t), txn))
	}
	scans := &pb.TxnRequest{Success: slices.Repeat([]*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{
		RequestRange: &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l"), MaxModRevision: 1},
	}}}, 20)}
	var running sync.WaitGroup
	defer running.Wait()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	for range 2 * runtime.GOMAXPROCS(0) {
		running.Go(func() {
			for ctx.Err() == nil {
			}
		})
		running.Go(func() {
			for ctx.Err() == nil {
				_, _ = loud.Txn(ctx, scans)
			}
		})
	}
	await.Until(t, "the loud store to be slowed down", func() bool {
		nt.Must[*pb.RangeResponse](t)(quiet.Range(ctx, &pb.RangeRequest{Key: []byte("k")}))
		return f.Stats()["red"].Slowed > 0
	})
	if slowed := f.Stats()["green"].Slowed; slowed > 0 {
		t.Errorf("the quiet store was slowed down for %v", slowed)
	}
}

func TestStrangersCannotShutClientsOut(t *testing.T) {
	f := newFixture(t)
	red := f.create("red")
	var first net.Conn
	for i := range 1100 {
		c := nt.Must[net.Conn](t)(net.Dial("tcp", f.clients[0].Addr().String()))
		defer c.Close()
		if i == 0 {
			first = c
		}
	}
	f.wantOwner(red, "red")
	// The client came after the last stranger, so the first one must have given way by now.
	_ = first.SetDeadline(time.Now().Add(time.Second))
	if _, err := first.Read(make([]byte, 1)); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("the oldest stranger is still connected")
	}
}

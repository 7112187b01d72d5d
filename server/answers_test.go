package server_test

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/keelson-io/keelson/internal/testing/slow"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

const (
	budgetUsed    = "keelson_answer_budget_used_bytes"
	budgetWaiting = "keelson_answer_budget_waiting_requests"
	listAsJSON    = `{"key":"aw==","range_end":"bA=="}`
)

var listOp = &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("k"), RangeEnd: []byte("l")}}}

// putMegabytes fills the range of listOp.
func putMegabytes(t *testing.T, kv pb.KVClient, n int) {
	for i := range n {
		nt.Must[*pb.PutResponse](t)(kv.Put(nt.Patient(t), &pb.PutRequest{Key: fmt.Append(nil, "k", i), Value: make([]byte, 1e6)}))
	}
}

func TestBudgetFlag(t *testing.T) {
	for value, want := range map[string]float64{"512MiB": 512 << 20, "-1": 0} {
		address := nt.ServeNode(t, "--answer-budget-bytes="+value)
		kv := pb.NewKVClient(nt.PlainConn(t, address))
		putMegabytes(t, kv, 2)
		nt.Must[*pb.RangeResponse](t)(kv.Range(nt.Patient(t), listOp.GetRequestRange()))
		if got, found := nt.Scrape(t, address)["keelson_answer_budget_bytes"]; !found || got != want {
			t.Errorf("%s gives a budget of %v bytes, want %v", value, got, want)
		}
	}
}

// A JSON answer stays in the budget until its HTTP client has read it, or is cut off.
func TestUnreadJSONAnswers(t *testing.T) {
	slow.Test(t)
	t.Parallel() // it waits for the server's patience
	address := nt.ServeNode(t, "--answer-budget-bytes=50MB")
	kv := pb.NewKVClient(nt.PlainConn(t, address))
	putMegabytes(t, kv, 8) // more than the buffers of a connection take
	post := func(http2 bool) io.Reader {
		transport := &http.Transport{Protocols: new(http.Protocols)}
		transport.Protocols.SetHTTP1(!http2)
		transport.Protocols.SetUnencryptedHTTP2(http2)
		t.Cleanup(transport.CloseIdleConnections)
		r := nt.Must[*http.Request](t)(http.NewRequestWithContext(t.Context(), http.MethodPost, "http://"+address+"/v3/kv/range", strings.NewReader(listAsJSON)))
		return nt.Must[*http.Response](t)(transport.RoundTrip(r)).Body
	}
	if n, err := io.Copy(io.Discard, post(false)); err != nil || n < 10e6 {
		t.Fatalf("an answer that is read has %d bytes, and ends with %v", n, err)
	}
	await.Until(t, "the budget to be free", func() bool { return nt.Scrape(t, address)[budgetUsed] == 0 })

	unread := []io.Reader{post(false), post(true)}
	if got := nt.Scrape(t, address)[budgetUsed]; got < 48e6 {
		t.Errorf("two unread answers take %v bytes", got)
	}
	// The unused branch needs most of the budget, so the transaction waits until both are gone.
	nt.Must[*pb.TxnResponse](t)(kv.Txn(nt.Patient(t), &pb.TxnRequest{Failure: slices.Repeat([]*pb.RequestOp{listOp}, 5)}))
	await.Until(t, "the budget to be free after the transaction", func() bool { return nt.Scrape(t, address)[budgetUsed] == 0 })
	if got := nt.Scrape(t, address)["keelson_answer_budget_cutoffs_total"]; got != 2 {
		t.Errorf("%v clients were cut off, want 2", got)
	}
	for i, body := range unread {
		if n, err := io.Copy(io.Discard, body); err == nil {
			t.Errorf("HTTP/%d: the answer was not cut off, and has %d bytes", i+1, n)
		}
	}
}

// A follower waits for room before it forwards a write, and keeps the room until its client has the answer.
func TestForwardedAnswers(t *testing.T) {
	members := nt.NewMembers(t, 2)
	first, _ := members.StartOne(t, 0, "--answer-budget-bytes=5MB")
	second, _ := members.StartOne(t, 1, "--answer-budget-bytes=5MB")
	nt.AwaitReady(t, first)
	nt.AwaitReady(t, second)
	leader, follower := first, second
	if second.Group.LeaderID() == second.Store().MemberID() {
		leader, follower = second, first
	}
	conn := nt.Must[*grpc.ClientConn](t)(grpc.NewClient(follower.Address(),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithStaticStreamWindowSize(64<<10)))
	defer conn.Close()
	putMegabytes(t, pb.NewKVClient(conn), 2)
	write := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("other")}}}
	begin := func(ctx context.Context) grpc.ClientStream {
		stream := nt.Must[grpc.ClientStream](t)(conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, pb.KV_Txn_FullMethodName))
		if err := stream.SendMsg(&pb.TxnRequest{Success: []*pb.RequestOp{write, listOp}}); err != nil {
			t.Fatal(err)
		}
		return stream
	}
	streams := []grpc.ClientStream{begin(nt.Patient(t))}
	if _, err := streams[0].Header(); err != nil {
		t.Fatal(err)
	}
	rev := leader.Data.Index().Rev
	streams = append(streams, begin(nt.Patient(t)))
	await.Until(t, "a request to wait for the follower's budget", func() bool { return follower.Page(t)[budgetWaiting] == 1 })
	if now := leader.Data.Index().Rev; now != rev {
		t.Errorf("the revision has gone from %d to %d while the write waits", rev, now)
	}
	for _, stream := range streams {
		var resp pb.TxnResponse
		if err := stream.RecvMsg(&resp); err != nil || len(resp.Responses[1].GetResponseRange().Kvs) != 2 {
			t.Fatalf("the answer is incomplete: %v", err)
		}
	}
	await.Until(t, "the budgets of both members to be free", func() bool { return follower.Page(t)[budgetUsed]+leader.Page(t)[budgetUsed] == 0 })
}

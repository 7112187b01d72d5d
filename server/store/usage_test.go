package store_test

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/protocol/usagepb"
	"github.com/keelson-io/keelson/test/kit/await"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

func activityOf(t *testing.T, conn *grpc.ClientConn) *usagepb.ActivityResponse {
	t.Helper()
	return nt.Must[*usagepb.ActivityResponse](t)(usagepb.NewUsageClient(conn).Activity(nt.Patient(t), &usagepb.ActivityRequest{WindowMs: 300_000}))
}

func overviewOf(t *testing.T, conn *grpc.ClientConn) *usagepb.OverviewResponse {
	t.Helper()
	return nt.Must[*usagepb.OverviewResponse](t)(usagepb.NewUsageClient(conn).Overview(nt.Patient(t), &usagepb.OverviewRequest{}))
}

// writers lists the clients that wrote, as "user/certificate@address: writes".
func writers(a *usagepb.ActivityResponse) (list []string) {
	for _, c := range a.Clients {
		if c.Writes > 0 {
			list = append(list, fmt.Sprintf("%s/%s@%s: %d", c.User, c.Certificate, c.Address, c.Writes))
		}
	}
	slices.Sort(list)
	return list
}

// TestUsageAcrossMembers checks that each member counts all writes, and only its own clients. One of the two forwards its requests.
func TestUsageAcrossMembers(t *testing.T) {
	own, trusting := nt.CertificateOf(t, "member")
	trusted, config := nt.CertificateOf(t, "apiserver")
	config.RootCAs = trusting.RootCAs
	m := nt.NewMembers(t, 2)
	var nodes []*nt.Node
	var secure []string
	for i := range m.Peers {
		secure = append(secure, strings.TrimPrefix(nt.FreeURL(t), "http://"))
		n, _ := m.StartOne(t, i, "--listen-client-urls="+m.Clients[i]+",https://"+secure[i], "--cert-file="+own, "--key-file="+own, "--trusted-ca-file="+trusted)
		nodes = append(nodes, n)
	}
	var plain []*grpc.ClientConn
	for i, n := range nodes {
		nt.AwaitReady(t, n)
		conn := nt.Must[*grpc.ClientConn](t)(grpc.NewClient(secure[i], grpc.WithTransportCredentials(credentials.NewTLS(config))))
		defer conn.Close()
		plain = append(plain, nt.PlainConn(t, strings.TrimPrefix(m.Clients[i], "http://")))
		for _, conn := range []*grpc.ClientConn{conn, plain[i]} {
			nt.Must[*pb.PutResponse](t)(pb.NewKVClient(conn).Put(nt.Patient(t), &pb.PutRequest{Key: []byte("k")}))
		}
		r := nt.Must[*http.Request](t)(http.NewRequest(http.MethodPost, "https://"+secure[i]+"/v3/kv/put", strings.NewReader(`{"key":"aw=="}`)))
		r.Header["Grpc-Metadata-Keelson-Origin-Bin"] = []string{"YQ==", "Yg=="} // a header does not replace the connection's facts
		gateway := &http.Client{Transport: &http.Transport{TLSClientConfig: config.Clone(), DisableKeepAlives: true}}
		resp := nt.Must[*http.Response](t)(gateway.Do(r))
		if resp.Body.Close(); resp.StatusCode != http.StatusOK {
			t.Fatal(resp.Status)
		}
	}
	for i, conn := range plain {
		await.Until(t, "the member to count six writes", func() bool { return activityOf(t, conn).Total.Writes >= 6 })
		a := activityOf(t, conn)
		if got, want := writers(a), []string{"/@127.0.0.1: 1", "/apiserver@127.0.0.1: 2"}; !slices.Equal(got, want) {
			t.Errorf("member %d has the writers %q, want %q", i, got, want)
		}
		if a.Total.Writes != 6 || len(a.HotKeys) != 1 || a.HotKeys[0].Writes != 5 {
			t.Errorf("member %d has %d writes and the hot keys %v, want 6 and one with 5", i, a.Total.Writes, a.HotKeys)
		}
		if o := overviewOf(t, conn); len(o.Servers) != 2 || o.Servers[0].Leader == o.Servers[1].Leader || o.Sync.GetCount() == 0 || o.SizeBytes == 0 {
			t.Errorf("member %d has the overview %v", i, o)
		}
	}
}

func TestUsageOfWatches(t *testing.T) {
	address := nt.ServeNode(t)
	conn, ctx := nt.PlainConn(t, address), nt.Patient(t)
	kv := pb.NewKVClient(conn)
	stream := nt.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(conn).Watch(ctx))
	receive := func() { nt.Must[*pb.WatchResponse](t)(stream.Recv()) }
	ask := func(r *pb.WatchRequest) {
		if err := stream.Send(r); err != nil {
			t.Fatal(err)
		}
		receive()
	}
	for _, key := range []string{"a", "b", "c"} {
		ask(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key)}}})
	}
	ask(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CancelRequest{CancelRequest: &pb.WatchCancelRequest{WatchId: 2}}})
	nt.Must[*pb.PutResponse](t)(kv.Put(ctx, &pb.PutRequest{Key: []byte("a"), Value: make([]byte, 10_000)}))
	receive()
	nt.Must[*pb.RangeResponse](t)(kv.Range(ctx, &pb.RangeRequest{Key: []byte("a")}))
	read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("a")}}}
	nt.Must[*pb.TxnResponse](t)(kv.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{read}}))
	c := activityOf(t, conn).Clients
	if len(c) != 1 || c[0].Watches != 2 || c[0].Requests != 7 || c[0].Writes != 1 || c[0].WrittenBytes != 10_001 || c[0].ReadBytes/10_000 != 3 {
		t.Errorf("got %v, want 2 watches, 7 requests, one write, and the value read three times", c)
	}
	conn.Close()
	conn = nt.PlainConn(t, address)
	await.Until(t, "the watches to end", func() bool { return activityOf(t, conn).Clients[0].Watches == 0 })
}

// TestUsageHidesOthers checks that neither a user nor /metrics learns of another user's keys and calls.
func TestUsageHidesOthers(t *testing.T) {
	for _, named := range []bool{false, true} {
		address, ctx := nt.ServeNode(t, fmt.Sprint("--metrics-name-prefixes=", named)), nt.Patient(t)
		nt.Users(t, address, "alice", "bob")
		conns := map[string]*grpc.ClientConn{}
		for user, puts := range map[string]int{"alice": 2, "bob": 5, "root": 0} {
			c := nt.ClientAs(t, user, address)
			conns[user] = c.ActiveConnection()
			for range puts {
				nt.Must[*clientv3.PutResponse](t)(c.Put(ctx, user+"/k", "v"))
			}
		}
		if got, want := writers(activityOf(t, conns["root"])), []string{"alice/@127.0.0.1: 2", "bob/@127.0.0.1: 5"}; !slices.Equal(got, want) {
			t.Errorf("root sees the writers %q, want %q", got, want)
		}
		space := func(user string, r *usagepb.SpaceRequest) (*usagepb.SpaceResponse, error) {
			return usagepb.NewUsageClient(conns[user]).Space(ctx, r)
		}
		all := nt.Must[*usagepb.SpaceResponse](t)(space("root", &usagepb.SpaceRequest{}))
		s := nt.Must[*usagepb.SpaceResponse](t)(space("alice", &usagepb.SpaceRequest{}))
		a, o := activityOf(t, conns["alice"]), overviewOf(t, conns["alice"])
		if all.Total.Keys != 2 || s.Total.Keys != 1 || s.Total.OldVersions != 1 || s.Retained != nil || o.Keys != 0 || o.SizeBytes != 0 || o.Sync != nil ||
			a.Total.Writes != 2 || a.Other.Writes != 0 || len(a.HotKeys) != 1 || len(a.Clients) != 1 || a.OtherClients.Requests != 0 ||
			strings.Contains(fmt.Sprint(s, a, o), "bob") {
			t.Errorf("root sees %v\nalice sees %v\n%v\n%v", all, s, a, o)
		}
		if _, err := space("alice", &usagepb.SpaceRequest{Whole: true}); status.Code(err) != codes.PermissionDenied {
			t.Errorf("alice asks for the whole store: %v", err)
		}
		if got, err := usagepb.NewUsageClient(nt.PlainConn(t, address)).Activity(ctx, &usagepb.ActivityRequest{}); err == nil {
			t.Errorf("a client without a login gets %v", got)
		}
		page := nt.Scrape(t, address)
		sample, want := `keelson_prefix_writes_total{prefix="all",resource=""}`, 7.0
		if named {
			sample, want = `keelson_prefix_writes_total{prefix="bob/",resource=""}`, 5
		}
		if leaks := strings.Contains(fmt.Sprint(page), "bob"); leaks != named || page[sample] != want {
			t.Errorf("--metrics-name-prefixes=%v: the page names bob: %v; %s is %v, want %v", named, leaks, sample, page[sample], want)
		}
	}
}

func TestUsageOfBackups(t *testing.T) {
	conn := nt.PlainConn(t, nt.ServeNode(t, "--backup-to="+t.TempDir(), "--backup-schedule=@every 1h", "--backup-continuous=10ms"))
	await.Until(t, "the state of both kinds of backup", func() bool {
		o := overviewOf(t, conn)
		return o.ScheduledBackup.GetIntervalMs() > 0 && o.ContinuousBackup.GetLastUnixMs() > 0 && o.ContinuousBackup.InCharge && !o.ContinuousBackup.Failing
	})
	if o := overviewOf(t, nt.PlainConn(t, nt.ServeNode(t))); o.ScheduledBackup != nil || o.ContinuousBackup != nil {
		t.Errorf("a server without backups reports %v", o)
	}
}

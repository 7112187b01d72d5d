package host

import (
	"context"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// nameServer gives a store the server names NAME.test and NAME.example.
func (f *fixture) nameServer(store string) *testcert.Cert {
	names := []string{store + ".test", store + ".example"}
	cert := f.clientCA.Server(names[0], func(c *testcert.Cert) { c.DNSNames = names })
	f.must(f.stores.Set(nt.Patient(f.t), &adminpb.StoreSetRequest{
		Name: store, Fields: []string{"server-name", "server-cert-file", "server-key-file"},
		Settings: &adminpb.StoreSettings{ServerNames: names, ServerCert: cert.PEM(), ServerKey: cert.KeyPEM()},
	}))
	return cert
}

func TestMemberListHasServerName(t *testing.T) {
	f := newFixture(t, "--advertise-client-urls=https://localhost:2379")
	config := f.tlsConfig(f.create("red"))
	config.ServerName = ""
	f.nameServer("red")
	toHost := func(context.Context, string) (net.Conn, error) { return net.Dial("tcp", f.clients[0].Addr().String()) }
	web := http.Client{Transport: &http.Transport{
		TLSClientConfig: config, DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) { return toHost(ctx, "") },
	}}
	for address, want := range map[string]string{
		"red.test:2379": "https://red.test:2379", "RED.example:8443": "https://red.example:8443", "red.test": "https://red.test:2379",
		"localhost:1": "https://localhost:2379",
	} {
		conn := nt.Must[*grpc.ClientConn](t)(grpc.NewClient("passthrough:///"+address,
			grpc.WithTransportCredentials(credentials.NewTLS(config)), grpc.WithContextDialer(toHost)))
		r := nt.Must[*pb.MemberListResponse](t)(pb.NewClusterClient(conn).MemberList(nt.Patient(t), new(pb.MemberListRequest)))
		conn.Close()
		if got := strings.Join(r.Members[0].ClientURLs, ","); got != want {
			t.Errorf("a client of %s gets %s, want %s", address, got, want)
		}
		page := nt.Must[*http.Response](t)(web.Post("https://"+address+"/v3/cluster/member/list", "application/json", strings.NewReader("{}")))
		if got, _ := io.ReadAll(page.Body); !strings.Contains(string(got), want) {
			t.Errorf("a JSON client of %s gets %s, want %s", address, got, want)
		}
		page.Body.Close()
	}
}

package cluster_test

import (
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/keelson-io/keelson/server/history/historypb"
	"github.com/keelson-io/keelson/test/kit/bubble"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
)

// TestCertificateInHistory checks that the log names the client's certificate, and never that of a member or of the server itself.
// One of the two members forwards its requests.
func TestCertificateInHistory(t *testing.T) {
	for _, puts := range []bool{false, true} {
		bubble.Run(t, fmt.Sprint("puts=", puts), func(t *testing.T) {
			own, trusting := nt.CertificateOf(t, "member")
			trusted, config := nt.CertificateOf(t, "apiserver")
			config.RootCAs = trusting.RootCAs
			m := nt.NewMembers(t, 2)
			var secure []string
			for i := range m.Peers {
				m.Peers[i] = strings.Replace(m.Peers[i], "http", "https", 1)
				secure = append(secure, strings.TrimPrefix(nt.FreeURL(t), "http://"))
			}
			var nodes []*nt.Node
			for i := range m.Peers {
				n, _ := m.StartOne(t, i, "--listen-client-urls="+m.Clients[i]+",https://"+secure[i], fmt.Sprint("--history-certificate-names=", puts),
					"--cert-file="+own, "--key-file="+own, "--trusted-ca-file="+trusted,
					"--peer-cert-file="+own, "--peer-key-file="+own, "--peer-trusted-ca-file="+own, "--peer-client-cert-auth")
				nodes = append(nodes, n)
			}
			ctx := nt.Patient(t)
			var want []string
			for i, n := range nodes {
				nt.AwaitReady(t, n)
				withTLS := grpc.WithTransportCredentials(credentials.NewTLS(config))
				conn := nt.Must[*grpc.ClientConn](t)(grpc.NewClient(secure[i], bubble.DialOption(t), withTLS))
				defer conn.Close()
				for _, conn := range []*grpc.ClientConn{conn, nt.PlainConn(t, strings.TrimPrefix(m.Clients[i], "http://"))} {
					kv := pb.NewKVClient(conn)
					nt.Must[*pb.PutResponse](t)(kv.Put(ctx, &pb.PutRequest{Key: []byte("k")}))
					nt.Must[*pb.DeleteRangeResponse](t)(kv.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte("k")}))
				}
				transport := bubble.Transport(t)
				transport.TLSClientConfig = config.Clone()
				gateway := &http.Client{Transport: transport}
				for _, path := range []string{"put", "deleterange"} {
					resp := nt.Must[*http.Response](t)(gateway.Post("https://"+secure[i]+"/v3/kv/"+path, "application/json", strings.NewReader(`{"key":"aw=="}`)))
					if resp.Body.Close(); resp.StatusCode != http.StatusOK {
						t.Fatalf("%s: %s", path, resp.Status)
					}
				}
				want = append(want, map[bool]string{true: "apiserver"}[puts], "apiserver", "", "", "", "")
			}
			last := historypb.NewHistoryClient(nt.PlainConn(t, strings.TrimPrefix(m.Clients[1], "http://")))
			stream := nt.Must[historypb.History_ChangesClient](t)(last.Changes(ctx, &historypb.ChangesRequest{Keys: &historypb.Range{Key: []byte("k")}}))
			var got []string
			for {
				resp, err := stream.Recv()
				if errors.Is(err, io.EOF) {
					break
				}
				for _, c := range nt.Must[*historypb.ChangesResponse](t)(resp, err).Changes {
					if got = append(got, c.Certificate); c.User != "" {
						t.Errorf("revision %d has the user %q", c.ModRevision, c.User)
					}
				}
			}
			if !slices.Equal(got, want) {
				t.Errorf("got the certificates %q, want %q", got, want)
			}
		})
	}
}

package nodetest

import (
	"context"
	"crypto/tls"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"github.com/keelson-io/keelson/test/kit/bubble"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// ClientAs returns a client that is logged in as user. The password equals the name. If user is empty, the client does not log in.
func ClientAs(t *testing.T, user string, endpoints ...string) *clientv3.Client {
	t.Helper()
	c, err := clientv3.New(clientv3.Config{
		Endpoints: endpoints, Username: user, Password: user, DialTimeout: 10 * time.Second, Logger: zap.NewNop(),
		DialOptions: []grpc.DialOption{bubble.DialOption(t)},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// Users creates root and the named users, and enables authentication. Each user's role may read and write "<name>/".
func Users(t *testing.T, endpoint string, names ...string) {
	t.Helper()
	ctx := t.Context()
	c := ClientAs(t, "", endpoint)
	_, err := c.UserAdd(ctx, "root", "root")
	_, gerr := c.UserGrantRole(ctx, "root", "root")
	if err := errors.Join(err, gerr); err != nil {
		t.Fatal(err)
	}
	for _, name := range names {
		_, err := c.UserAdd(ctx, name, name)
		_, rerr := c.RoleAdd(ctx, name)
		_, perr := c.RoleGrantPermission(ctx, name, name+"/", name+"0", clientv3.PermissionType(authpb.Permission_READWRITE))
		_, gerr := c.UserGrantRole(ctx, name, name)
		if err := errors.Join(err, rerr, perr, gerr); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := c.AuthEnable(ctx); err != nil {
		t.Fatal(err)
	}
}

func WithToken(ctx context.Context, token string) context.Context {
	return metadata.AppendToOutgoingContext(ctx, rpctypes.TokenFieldNameGRPC, token)
}

// PlainConn returns a connection without etcd's client, which would repeat a refused request a hundred times.
func PlainConn(t *testing.T, address string) *grpc.ClientConn {
	plain := grpc.WithTransportCredentials(insecure.NewCredentials())
	conn := Must[*grpc.ClientConn](t)(grpc.NewClient(address, bubble.DialOption(t), plain))
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// ReadWith reads a key with a token, and returns the error.
func ReadWith(t *testing.T, address, token string) error {
	_, err := pb.NewKVClient(PlainConn(t, address)).Range(WithToken(Patient(t), token), &pb.RangeRequest{Key: []byte("a/k")})
	return rpctypes.Error(err)
}

// CertificateOf writes a certificate and its key into one file. The certificate is its own authority.
func CertificateOf(t *testing.T, name string, hosts ...string) (file string, config *tls.Config) {
	t.Helper()
	c := testcert.SelfSigned(name, testcert.Hosts("127.0.0.1"), testcert.Hosts(hosts...))
	file = filepath.Join(t.TempDir(), "both.pem")
	if err := os.WriteFile(file, []byte(c.PEM()+c.KeyPEM()), 0o600); err != nil {
		t.Fatal(err)
	}
	return file, &tls.Config{Certificates: []tls.Certificate{c.TLS()}, RootCAs: c.Pool()}
}

// Page returns the samples of the server's /metrics.
func (n *Node) Page(t *testing.T) map[string]float64 {
	t.Helper()
	return Scrape(t, n.Address())
}

// Client returns a plain connection to the server.
func (n *Node) Client(t *testing.T) *grpc.ClientConn { return PlainConn(t, n.Address()) }

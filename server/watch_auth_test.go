package server

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/keelson-io/keelson/test/ports"
)

func startedWatch(ctx context.Context, t *testing.T, c *clientv3.Client, key string) clientv3.WatchChan {
	t.Helper()
	w := c.Watch(ctx, key, clientv3.WithCreatedNotify())
	if r := <-w; !r.Created || r.Err() != nil {
		t.Fatalf("the watch of %s begins with %+v, %v", key, r, r.Err())
	}
	return w
}

// goesOn opens a watch and starts waits under "a/". The returned function checks that they still work.
func goesOn(t *testing.T, c *clientv3.Client) func(root *clientv3.Client) {
	t.Helper()
	ctx := patient(t)
	w := startedWatch(ctx, t, c, "a/k")
	waiting := map[string]<-chan error{}
	for kind, enter := range queueings {
		waiting[kind] = waitBehind(ctx, t, c, enter, "a/"+kind)
	}
	return func(root *clientv3.Client) {
		t.Helper()
		must[*clientv3.PutResponse](t)(root.Put(ctx, "a/k", "v"))
		if r := <-w; len(r.Events) != 1 {
			t.Errorf("the watch has %+v, %v", r, r.Err())
		}
		for kind, waited := range waiting {
			holder := must[*clientv3.GetResponse](t)(root.Get(ctx, "a/"+kind+"/", clientv3.WithFirstCreate()...)).Kvs[0]
			must[*clientv3.DeleteResponse](t)(root.Delete(ctx, string(holder.Key)))
			if err := <-waited; err != nil {
				t.Errorf("the wait for the %s: %v", kind, err)
			}
		}
	}
}

func TestWatchOutlastsPassword(t *testing.T) {
	secret := filepath.Join(t.TempDir(), "secret")
	if err := os.WriteFile(secret, []byte("secret"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, kind := range []string{"simple", "jwt,sign-method=HS256,priv-key=" + secret} {
		address := serveNode(t, "--auth-token="+kind)
		users(t, address, "a")
		token := must[*clientv3.AuthenticateResponse](t)(clientAs(t, "", address).Authenticate(patient(t), "a", "a")).Token
		check, root := goesOn(t, clientAs(t, "a", address)), clientAs(t, "root", address)
		must[*clientv3.AuthUserChangePasswordResponse](t)(root.UserChangePassword(patient(t), "a", "other"))
		check(root)
		w := &watched{t, must[pb.Watch_WatchClient](t)(pb.NewWatchClient(plainConn(t, address)).Watch(withToken(patient(t), token)))}
		if r := w.create("a/k"); !r.Canceled {
			t.Errorf("%s: the old token has got a new watch", kind)
		}
		if readWith(t, address, token) == nil {
			t.Errorf("%s: the old token has read a key", kind)
		}
	}
}

// plainConn returns a connection without etcd's client, which would repeat a refused request a hundred times.
func plainConn(t *testing.T, address string) *grpc.ClientConn {
	conn := must[*grpc.ClientConn](t)(grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials())))
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// readWith reads a key with a token, and returns the error.
func readWith(t *testing.T, address, token string) error {
	_, err := pb.NewKVClient(plainConn(t, address)).Range(withToken(patient(t), token), &pb.RangeRequest{Key: []byte("a/k")})
	return rpctypes.Error(err)
}

func (w *watched) create(key string) *pb.WatchResponse {
	w.t.Helper()
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(key)}}
	if err := w.stream.Send(&pb.WatchRequest{RequestUnion: create}); err != nil {
		w.t.Fatal(err)
	}
	return w.next()
}

// A client with a password cannot log in before authentication is on. It must get the chance afterwards.
func TestWatchResumesAfterAuthEnable(t *testing.T) {
	address, ctx := serveNode(t), patient(t)
	watches := map[string]clientv3.WatchChan{}
	for _, user := range []string{"a", "b", ""} {
		watches[user] = startedWatch(ctx, t, clientAs(t, user, address), "a/k")
	}
	users(t, address, "a", "b")
	must[*clientv3.PutResponse](t)(clientAs(t, "root", address).Put(ctx, "a/k", "v"))
	if r := <-watches["a"]; len(r.Events) != 1 {
		t.Errorf("a has %+v, %v", r, r.Err())
	}
	for user, says := range map[string]string{"b": "permission denied", "": "user name is empty"} {
		if r := <-watches[user]; len(r.Events) != 0 || r.Err() == nil || !strings.Contains(r.Err().Error(), says) {
			t.Errorf("%q has %+v, %v; want %s", user, r, r.Err(), says)
		}
	}
}

// certificateOf writes a certificate and its key into one file. The certificate is its own authority.
func certificateOf(t *testing.T, name string, hosts ...string) (file string, config *tls.Config) {
	t.Helper()
	key := must[*ecdsa.PrivateKey](t)(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	c := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: name}, NotAfter: time.Now().Add(time.Hour),
		IsCA: true, BasicConstraintsValid: true, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, DNSNames: hosts,
	}
	text := append(
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: must[[]byte](t)(x509.CreateCertificate(rand.Reader, c, c, key.Public(), key))}),
		pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: must[[]byte](t)(x509.MarshalECPrivateKey(key))})...)
	file = filepath.Join(t.TempDir(), "both.pem")
	if err := os.WriteFile(file, text, 0o600); err != nil {
		t.Fatal(err)
	}
	config = &tls.Config{Certificates: []tls.Certificate{must[tls.Certificate](t)(tls.X509KeyPair(text, text))}, RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(text)
	return file, config
}

// A client with a certificate, such as kube-apiserver, does not notice that authentication is turned on.
func TestWatchByCertificateOutlastsAuthEnable(t *testing.T) {
	file, config := certificateOf(t, "a")
	plain, secure, ctx := freeURL(t), "https://"+ports.Address(t), patient(t)
	serveWithTranscript(t, "--listen-client-urls="+plain+","+secure,
		"--cert-file="+file, "--key-file="+file, "--trusted-ca-file="+file, "--client-cert-auth")
	a := must[*clientv3.Client](t)(clientv3.New(clientv3.Config{Endpoints: []string{secure}, TLS: config, Logger: zap.NewNop()}))
	defer a.Close()
	check := goesOn(t, a)
	raw := &watched{t, must[pb.Watch_WatchClient](t)(pb.NewWatchClient(a.ActiveConnection()).Watch(ctx))}
	raw.create("a/k")
	users(t, plain, "a")
	root := clientAs(t, "root", plain)
	check(root)
	if r := raw.next(); len(r.Events) != 1 {
		t.Errorf("the stream has %v", r)
	}
	// A later loss of the right cancels the watch, and leaves its stream open.
	must[*clientv3.AuthUserRevokeRoleResponse](t)(root.UserRevokeRole(ctx, "a", "a"))
	if r := raw.next(); !r.Canceled {
		t.Errorf("after the loss of the right, the stream has %v", r)
	}
}

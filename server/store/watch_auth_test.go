package store_test

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/reason"
	nt "github.com/keelson-io/keelson/test/kit/nodetest"
	"github.com/keelson-io/keelson/test/kit/ports"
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
	ctx := nt.Patient(t)
	w := startedWatch(ctx, t, c, "a/k")
	waiting := map[string]<-chan error{}
	for kind, enter := range queueings {
		waiting[kind] = waitBehind(ctx, t, c, enter, "a/"+kind)
	}
	return func(root *clientv3.Client) {
		t.Helper()
		nt.Must[*clientv3.PutResponse](t)(root.Put(ctx, "a/k", "v"))
		if r := <-w; len(r.Events) != 1 {
			t.Errorf("the watch has %+v, %v", r, r.Err())
		}
		for kind, waited := range waiting {
			holder := nt.Must[*clientv3.GetResponse](t)(root.Get(ctx, "a/"+kind+"/", clientv3.WithFirstCreate()...)).Kvs[0]
			nt.Must[*clientv3.DeleteResponse](t)(root.Delete(ctx, string(holder.Key)))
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
		address := nt.ServeNode(t, "--auth-token="+kind)
		nt.Users(t, address, "a")
		token := nt.Must[*clientv3.AuthenticateResponse](t)(nt.ClientAs(t, "", address).Authenticate(nt.Patient(t), "a", "a")).Token
		check, root := goesOn(t, nt.ClientAs(t, "a", address)), nt.ClientAs(t, "root", address)
		nt.Must[*clientv3.AuthUserChangePasswordResponse](t)(root.UserChangePassword(nt.Patient(t), "a", "other"))
		check(root)
		w := &watched{t, nt.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(nt.PlainConn(t, address)).Watch(nt.WithToken(nt.Patient(t), token)))}
		if r := w.create("a/k"); !r.Canceled {
			t.Errorf("%s: the old token has got a new watch", kind)
		}
		if nt.ReadWith(t, address, token) == nil {
			t.Errorf("%s: the old token has read a key", kind)
		}
	}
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
	address, ctx := nt.ServeNode(t), nt.Patient(t)
	watches := map[string]clientv3.WatchChan{}
	for _, user := range []string{"a", "b", ""} {
		watches[user] = startedWatch(ctx, t, nt.ClientAs(t, user, address), "a/k")
	}
	nt.Users(t, address, "a", "b")
	nt.Must[*clientv3.PutResponse](t)(nt.ClientAs(t, "root", address).Put(ctx, "a/k", "v"))
	if r := <-watches["a"]; len(r.Events) != 1 {
		t.Errorf("a has %+v, %v", r, r.Err())
	}
	for user, says := range map[string]string{"b": "permission denied", "": "user name is empty"} {
		if r := <-watches[user]; len(r.Events) != 0 || r.Err() == nil || !strings.Contains(r.Err().Error(), says) {
			t.Errorf("%q has %+v, %v; want %s", user, r, r.Err(), says)
		}
	}
}

// A client with a certificate, such as kube-apiserver, does not notice that authentication is turned on.
func TestWatchByCertificateOutlastsAuthEnable(t *testing.T) {
	file, config := nt.CertificateOf(t, "a")
	plain, secure, ctx := nt.FreeURL(t), "https://"+ports.Address(t), nt.Patient(t)
	serveWithTranscript(t, "--listen-client-urls="+plain+","+secure,
		"--cert-file="+file, "--key-file="+file, "--trusted-ca-file="+file, "--client-cert-auth")
	a := nt.Must[*clientv3.Client](t)(clientv3.New(clientv3.Config{Endpoints: []string{secure}, TLS: config, Logger: zap.NewNop()}))
	defer a.Close()
	check := goesOn(t, a)
	raw := &watched{t, nt.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(a.ActiveConnection()).Watch(ctx))}
	raw.create("a/k")
	nt.Users(t, plain, "a")
	root := nt.ClientAs(t, "root", plain)
	check(root)
	if r := raw.next(); len(r.Events) != 1 {
		t.Errorf("the stream has %v", r)
	}
	// A later loss of the right cancels the watch, and leaves its stream open.
	nt.Must[*clientv3.AuthUserRevokeRoleResponse](t)(root.UserRevokeRole(ctx, "a", "a"))
	if r := raw.next(); !r.Canceled {
		t.Errorf("after the loss of the right, the stream has %v", r)
	}
}

// keelson watch logs in again only for this reason.
func TestAuthEnableEndsStreamWithReason(t *testing.T) {
	address := nt.ServeNode(t)
	w := &watched{t, nt.Must[pb.Watch_WatchClient](t)(pb.NewWatchClient(nt.PlainConn(t, address)).Watch(nt.Patient(t)))}
	w.create("a/k")
	nt.Users(t, address, "a")
	_, err := w.stream.Recv()
	if !strings.HasSuffix(status.Convert(err).Message(), "log in, and watch again") { // released clients match this
		t.Errorf("the stream has ended with %v", err)
	}
	if got := reason.Of(err); got != reason.LogInAgain {
		t.Errorf("the reason is %q", got)
	}
}

package migrate

import (
	"crypto/tls"
	"path/filepath"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/keelson-io/keelson/test/kit/launch"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// authority is a CA. Its own certificate is ca.crt.
type authority struct {
	*testcert.Dir
	t    *testing.T
	both *testcert.Cert
}

func newAuthority(t *testing.T) *authority {
	dir := testcert.NewDir(t, t.TempDir())
	return &authority{dir, t, dir.Issue("both", "127.0.0.1")}
}

// startSecure starts a server that requires client certificates signed by this CA.
func (a *authority) startSecure(name, dir string) *server {
	a.t.Helper()
	s := launch.Run(a.t, launch.Options{Binary: name, Dir: dir, Secure: true, Flags: []string{
		"--client-cert-auth", "--trusted-ca-file=" + a.File("ca.crt"), "--cert-file=" + a.File("both.crt"), "--key-file=" + a.File("both.key"),
	}})
	client := &tls.Config{RootCAs: a.CA.Pool(), Certificates: []tls.Certificate{a.both.TLS()}}
	return connect(a.t, s, grpc.WithTransportCredentials(credentials.NewTLS(client)))
}

// TestTLS migrates between servers that require client certificates. The source and the target may need different certificates.
func TestTLS(t *testing.T) {
	ours, theirs := newAuthority(t), newAuthority(t)
	from, to := ours.startSecure("etcd", t.TempDir()), theirs.startSecure("keelson", t.TempDir())
	must[*pb.PutResponse](t)(from.Put(t.Context(), &pb.PutRequest{Key: []byte("/a"), Value: []byte("x")}))
	source := []string{"--cacert", ours.File("ca.crt"), "--cert", ours.File("both.crt"), "--key", ours.File("both.key")}
	target := []string{"--to-cacert", theirs.File("ca.crt"), "--to-cert", theirs.File("both.crt"), "--to-key", theirs.File("both.key"), "--yes"}

	dir := filepath.Join(t.TempDir(), "data")
	checkRefused(t, "with --cacert", from.URL(), "dir:"+dir)
	checkRefused(t, "--cert and --key", from.URL(), "dir:"+dir, source[:2]...)
	checkRefused(t, "the port requires TLS", "http"+from.URL()[len("https"):], "dir:"+dir)
	migrate(t, from.URL(), "dir:"+dir, source...)
	checkRefused(t, "unknown CA", from.URL(), to.URL(), append(source, "--yes")...)
	migrate(t, from.URL(), to.URL(), append(source, target...)...)
	if want, got := from.values(), to.values(); want != got || want == "" {
		t.Errorf("the target has %s, want %s", got, want)
	}
}

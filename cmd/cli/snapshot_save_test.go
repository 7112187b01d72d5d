package cli

import (
	"bytes"
	"context"
	"crypto/tls"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/etcdclient"
	"github.com/keelson-io/keelson/test/kit/testcert"
)

// fakeSource is a fake server. It sends blob as a snapshot, in chunks, and then returns err.
type fakeSource struct {
	pb.UnimplementedMaintenanceServer
	pb.UnimplementedAuthServer
	pb.UnimplementedKVServer
	revision int64 // returned by linearizable reads
	noLeader bool
	version  string // returned by Status
	blob     []byte
	err      error
	hang     bool
	half     chan struct{} // if set, Snapshot pauses halfway; the test receives once to wait for the pause, and again to end it
}

func (s *fakeSource) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	return &pb.StatusResponse{Version: s.version}, nil
}

func (s *fakeSource) Range(_ context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	if r.Serializable { // the member's own data are not newer than its snapshot
		return &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: 1}}, nil
	}
	if s.noLeader {
		return nil, status.Error(codes.Unavailable, "etcdserver: no leader")
	}
	return &pb.RangeResponse{Header: &pb.ResponseHeader{Revision: s.revision}}, nil
}

func (s *fakeSource) Authenticate(_ context.Context, r *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	if r.Name != "ann" || r.Password != "secret" {
		return nil, status.Error(codes.InvalidArgument, "etcdserver: authentication failed, invalid user ID or password")
	}
	return &pb.AuthenticateResponse{Token: "the token"}, nil
}

func (s *fakeSource) Snapshot(_ *pb.SnapshotRequest, stream pb.Maintenance_SnapshotServer) error {
	md, _ := metadata.FromIncomingContext(stream.Context())
	version := "3.6.0"
	if t := md.Get("token"); len(t) > 0 {
		version = t[0]
	}
	for left := s.blob; len(left) > 0; {
		n := min(len(left), 1000)
		chunk := left[:n]
		if half := len(s.blob) / 2; s.half != nil && len(left) >= half && len(left)-n < half {
			s.half <- struct{}{}
			s.half <- struct{}{}
		}
		left = left[n:]
		if err := stream.Send(&pb.SnapshotResponse{RemainingBytes: uint64(len(left)), Blob: chunk, Version: version}); err != nil {
			return err
		}
	}
	if s.hang {
		<-stream.Context().Done()
		return stream.Context().Err()
	}
	return s.err
}

// serveSource starts s and returns its address.
func serveSource(t *testing.T, s *fakeSource, opts ...grpc.ServerOption) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer(opts...)
	pb.RegisterMaintenanceServer(server, s)
	pb.RegisterAuthServer(server, s)
	pb.RegisterKVServer(server, s)
	go func() { _ = server.Serve(l) }()
	t.Cleanup(server.Stop)
	return l.Addr().String()
}

// longDial raises the dial timeout for busy machines.
const longDial = "ETCDCTL_DIAL_TIMEOUT=1m"

// TestSnapshotSave checks that the snapshot is saved exactly, and replaces an existing file.
func TestSnapshotSave(t *testing.T) {
	blob := contents(t, snapshotFile(t, 100, plain()))
	address := serveSource(t, &fakeSource{blob: blob})
	path := filepath.Join(t.TempDir(), "saved.db")
	if err := os.WriteFile(path+".part", []byte("half of another one"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		env, args []string
		version   string
	}{
		{nil, []string{"--endpoints", address, path}, "3.6.0"},
		{nil, []string{path, "--endpoints=http://" + address + "/", "--command-timeout", "1m"}, "3.6.0"},
		{[]string{"ETCDCTL_ENDPOINTS=" + address}, []string{path}, "3.6.0"},
		{nil, []string{path, "--endpoints", address, "--user", "ann:secret"}, "the token"},
		{nil, []string{path, "--endpoints", address, "--user", "ann", "--password", "secret"}, "the token"},
	} {
		o := run(t, append(c.env, longDial), append([]string{"snapshot", "save"}, c.args...)...)
		if want := "Snapshot saved at " + path + "\nServer version " + c.version + "\n"; o.code != 0 || o.stdout != want || o.stderr != "" {
			t.Errorf("%v: got %+v, want exit code 0, the path and the server version", c.args, o)
		}
		if !bytes.Equal(contents(t, path), blob) {
			t.Errorf("%v: the file differs from the snapshot", c.args)
		}
		if left, err := os.ReadDir(filepath.Dir(path)); err != nil || len(left) != 1 {
			t.Errorf("directory holds %v (error %v), want only the snapshot", left, err)
		}
	}
	if info, err := os.Stat(path); err != nil || info.Mode() != 0o600 {
		t.Errorf("Stat = %v, %v; want mode 0600", info, err)
	}
}

// TestSnapshotSaveFails checks that a failed save keeps the existing file and leaves no other file.
func TestSnapshotSaveFails(t *testing.T) {
	blob := contents(t, snapshotFile(t, 100, plain()))
	altered := bytes.Clone(blob)
	altered[5000] ^= 1
	path := filepath.Join(t.TempDir(), "saved.db")
	if err := os.WriteFile(path, []byte("the last one"), 0o600); err != nil {
		t.Fatal(err)
	}
	failed := status.Error(codes.ResourceExhausted, "keelson: no space left on device")
	none := serveSource(t, &fakeSource{})
	silent, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	for text, args := range map[string][]string{
		"corrupted in transit":         {"--endpoints", serveSource(t, &fakeSource{blob: altered})},
		"the snapshot is incomplete":   {"--endpoints", serveSource(t, &fakeSource{blob: blob[:len(blob)-100]})},
		"[bytes: 0]":                   {"--endpoints", none},
		"no space left on device":      {"--endpoints", serveSource(t, &fakeSource{blob: blob[:9000], err: failed})},
		"--command-timeout has passed": {"--endpoints", serveSource(t, &fakeSource{blob: blob, hang: true}), "--command-timeout", "300ms"},
		"connection refused":           {"--endpoints", "127.0.0.1:1"},
		"within --dial-timeout":        {"--endpoints", silent.Addr().String(), "--dial-timeout", "100ms"},
		"invalid user ID":              {"--endpoints", none, "--user", "ann:wrong"},
		"--cacert":                     {"--endpoints", none, "--cacert", path},
		"--cert and --key":             {"--endpoints", none, "--cert", path, "--key", path},
	} {
		o := run(t, []string{longDial}, append([]string{"snapshot", "save", path}, args...)...)
		if o.code != 1 || o.stdout != "" || !strings.Contains(o.stderr, text) {
			t.Errorf("want %q: %+v", text, o)
		}
		if left, err := os.ReadDir(filepath.Dir(path)); err != nil || len(left) != 1 || string(contents(t, path)) != "the last one" {
			t.Errorf("%s: directory holds %v (error %v), want only the old file, unchanged", text, left, err)
		}
	}
	if o := run(t, nil, "snapshot", "save", filepath.Join(path, "under a file"), "--endpoints", none); o.code != 1 {
		t.Errorf("got %+v, want exit code 1", o)
	}
}

// TestSnapshotSaveLags checks that a lagging or leaderless server is refused without --lost-quorum.
func TestSnapshotSaveLags(t *testing.T) {
	blob := contents(t, snapshotFile(t, 100, plain())) // a snapshot at revision 101
	path := filepath.Join(t.TempDir(), "saved.db")
	level := serveSource(t, &fakeSource{blob: blob, revision: 101})
	if o := run(t, []string{longDial}, "snapshot", "save", path, "--endpoints", level); o.code != 0 {
		t.Errorf("got %+v, want exit code 0", o)
	}
	if err := os.Remove(path); err != nil {
		t.Fatal(err)
	}
	for text, s := range map[string]*fakeSource{
		"its snapshot has revision 101, but 102 was acknowledged": {blob: blob, revision: 102},
		"no leader": {blob: blob, noLeader: true},
	} {
		address := serveSource(t, s)
		o := run(t, []string{longDial}, "snapshot", "save", path, "--endpoints", address)
		if o.code != 1 || !strings.Contains(o.stderr, text) || !strings.Contains(o.stderr, "--lost-quorum") {
			t.Errorf("want %q: %+v", text, o)
		}
		dir := t.TempDir()
		o = run(t, []string{longDial}, "backup", "--backup-to", dir, "--endpoints", address)
		if o.code != 1 || !strings.Contains(o.stderr, text) {
			t.Errorf("want %q: %+v", text, o)
		}
		to := filepath.Join(t.TempDir(), "migrated.db")
		o = run(t, nil, "migrate", "--from", "http://"+address, "--to", "snapshot:"+to)
		if o.code != 1 || !strings.Contains(o.stderr, text) || !strings.Contains(o.stderr, "--lost-quorum") {
			t.Errorf("want %q: %+v", text, o)
		}
		for _, below := range []string{filepath.Dir(path), dir, filepath.Dir(to)} {
			if left, err := os.ReadDir(below); err != nil || len(left) > 0 {
				t.Errorf("%s: directory holds %v (error %v), want no files", text, left, err)
			}
		}
		if o := run(t, []string{longDial}, "snapshot", "save", path, "--lost-quorum", "--endpoints", address); o.code != 0 || !bytes.Equal(contents(t, path), blob) {
			t.Errorf("unexpected result: %+v", o)
		}
		if o := run(t, []string{longDial}, "backup", "--backup-to", dir, "--lost-quorum", "--endpoints", address); o.code != 0 {
			t.Errorf("got %+v, want exit code 0", o)
		}
		if o := run(t, nil, "migrate", "--from", "http://"+address, "--to", "snapshot:"+to, "--lost-quorum", "--quiet-time=0s"); o.code != 0 {
			t.Errorf("got %+v, want exit code 0", o)
		}
		if err := os.Remove(path); err != nil {
			t.Fatal(err)
		}
	}
}

// TestSnapshotSaveTwice checks that a concurrent save to the same file is refused. The first save and a later save succeed.
func TestSnapshotSaveTwice(t *testing.T) {
	first, second := contents(t, snapshotFile(t, 2000, plain())), contents(t, snapshotFile(t, 100, plain()))
	path := filepath.Join(t.TempDir(), "saved.db")
	half := make(chan struct{})
	slow, quick := serveSource(t, &fakeSource{blob: first, half: half}), serveSource(t, &fakeSource{blob: second})
	done := make(chan output)
	go func() { done <- run(t, []string{longDial}, "snapshot", "save", path, "--endpoints", slow) }()
	<-half
	if o := run(t, []string{longDial}, "snapshot", "save", path, "--endpoints", quick); o.code != 1 || !strings.Contains(o.stderr, "another snapshot is being saved") {
		t.Errorf("the second: %+v", o)
	}
	<-half
	if o := <-done; o.code != 0 || !bytes.Equal(contents(t, path), first) {
		t.Errorf("the first: %+v, a file of %d bytes", o, len(contents(t, path)))
	}
	if o := run(t, []string{longDial}, "snapshot", "save", path, "--endpoints", quick); o.code != 0 || !bytes.Equal(contents(t, path), second) {
		t.Errorf("the next: %+v, a file of %d bytes", o, len(contents(t, path)))
	}
}

// TestSnapshotSaveTLS checks mutual TLS. The save must fail if either the CA or the client certificate is missing.
func TestSnapshotSaveTLS(t *testing.T) {
	own := testcert.SelfSigned("both", testcert.BothUses, testcert.Hosts("127.0.0.1"))
	cert, key := tempFile(t, []byte(own.PEM())), tempFile(t, []byte(own.KeyPEM()))
	address := serveSource(t, &fakeSource{blob: contents(t, snapshotFile(t, 10, plain()))}, grpc.Creds(credentials.NewTLS(&tls.Config{
		Certificates: []tls.Certificate{own.TLS()}, ClientAuth: tls.RequireAndVerifyClientCert, ClientCAs: own.Pool(),
	})))
	path := filepath.Join(t.TempDir(), "saved.db")
	for _, args := range [][]string{
		{"--endpoints", address, "--cacert", cert, "--cert", cert, "--key", key},
		{"--endpoints", "https://" + address, "--insecure-skip-tls-verify", "--cert", cert, "--key", key},
	} {
		if o := run(t, []string{longDial}, append([]string{"snapshot", "save", path}, args...)...); o.code != 0 {
			t.Errorf("%v: got %+v, want exit code 0", args, o)
		}
	}
	for text, args := range map[string][]string{
		"signed by an unknown CA": {"--endpoints", "https://" + address, "--cert", cert, "--key", key},
		address + ": ":            {"--endpoints", address, "--cacert", cert}, // the message depends on which side fails first
	} {
		if o := run(t, []string{longDial}, append([]string{"snapshot", "save", path}, args...)...); o.code != 1 || !strings.Contains(o.stderr, text) {
			t.Errorf("%v: got %+v, want exit code 1 and the reason", args, o)
		}
	}
}

// TestClientCertificate checks that a running command uses a renewed certificate for its next connection.
func TestClientCertificate(t *testing.T) {
	dir := testcert.NewDir(t, t.TempDir())
	dir.Issue("client")
	cert, key := dir.File("client.crt"), dir.File("client.key")
	c, err := (&etcdclient.Options{CertFile: cert, KeyFile: key}).TLS()
	if err != nil {
		t.Fatal(err)
	}
	want := dir.Issue("client")
	got, err := c.GetClientCertificate(nil)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(got.Certificate[0], want.Raw) {
		t.Error("got the old certificate, want the renewed one")
	}
	if _, err := (&etcdclient.Options{CertFile: cert + "x", KeyFile: key}).TLS(); err == nil {
		t.Error("got no error for a missing file")
	}
}

// TestSnapshotSaveToStandardOutput checks that standard output gets exactly an intact snapshot, or nothing.
func TestSnapshotSaveToStandardOutput(t *testing.T) {
	blob := contents(t, snapshotFile(t, 100, plain()))
	for name, c := range map[string]struct {
		source *fakeSource
		flags  []string
		code   int
		want   []byte
	}{
		"sound":       {source: &fakeSource{blob: blob}, want: blob},
		"lost quorum": {source: &fakeSource{blob: blob, noLeader: true}, flags: []string{"--lost-quorum"}, want: blob},
		"cut off":     {source: &fakeSource{blob: blob[:len(blob)/2]}, code: 1},
		"lagging":     {source: &fakeSource{blob: blob, revision: 1 << 40}, code: 1},
	} {
		o := run(t, []string{longDial}, append([]string{"snapshot", "save", "-", "--endpoints", serveSource(t, c.source)}, c.flags...)...)
		if o.code != c.code || o.stdout != string(c.want) {
			t.Errorf("%s: got exit code %d, %d bytes and %q; want %d and %d bytes", name, o.code, len(o.stdout), o.stderr, c.code, len(c.want))
		}
	}
}
